# Prometheus alerts for unresponsive nodes, and for every problem that `map-reduce ring` reports.
groups:
  - name: map-reduce
    rules:
      - alert: MapReduceProblem
        expr: max by (job, word) (map_reduce_problem) == 1
        for: 5m
        annotations:
          summary: "map-reduce: problem with {{ $labels.word }}"
      - alert: MapReduceNodeSilent
        expr: up{job="map-reduce"} == 0
        for: 5m
