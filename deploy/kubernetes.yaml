# A five-node cluster on Kubernetes. To deploy it:
#
#   map-reduce certs init --folder certs
#   map-reduce certs issue node --folder certs \
#       $(for n in 0 1 2 3 4 5 6 7 8 9; do echo --host map-reduce-$n.map-reduce; done) --host map-reduce
#   kubectl create secret generic map-reduce-node --from-file=certs/node
#   kubectl apply -f deploy/kubernetes.yaml
#   kubectl rollout status statefulset/map-reduce
#   kubectl exec map-reduce-0 -- map-reduce ring --address map-reduce-0.map-reduce:9000 --nodes 5 --wait 300
#
# After scaling down, run `ring` with --accept. The certificate covers up to ten pods, so issue a
# new one before scaling further. Pods address each other by name, and a pod keeps its name when it
# is rescheduled. Build the image, push it to a registry that the cluster can pull from, and set its
# name below. A cluster on your own machine can load the image directly:
#
#   kind load docker-image map-reduce
#   minikube image load map-reduce
#   docker save map-reduce | sudo k3s ctr images import -
#
# A node starts one worker per CPU of its limit, and MR_WORKER_MEMORY_MB_MAX limits each worker's
# memory. If the pod is nearly out of memory, the node terminates the worker that uses the most.
apiVersion: v1
kind: Service
metadata:
  name: map-reduce
  labels:
    app: map-reduce
spec:
  clusterIP: None
  # Nodes must be able to find each other before they have formed a ring and become ready.
  publishNotReadyAddresses: true
  selector:
    app: map-reduce
  ports:
    - name: control
      port: 9000
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: map-reduce
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: map-reduce
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: map-reduce
  labels:
    app: map-reduce
spec:
  serviceName: map-reduce
  replicas: 5
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: map-reduce
  template:
    metadata:
      labels:
        app: map-reduce
    spec:
      terminationGracePeriodSeconds: 30
      # Nodes run user code and never call the Kubernetes API, so they get no credentials.
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
      # Spread the pods if possible, so that one host does not hold most copies of the data.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: map-reduce
      containers:
        - name: node
          image: map-reduce
          imagePullPolicy: IfNotPresent # a locally loaded image is not in any registry
          args:
            - node
            - --found
            - --join=map-reduce-0.map-reduce:9000
            - --join=map-reduce-1.map-reduce:9000
            - --join=map-reduce-2.map-reduce:9000
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: MR_HOST
              value: $(POD_NAME).map-reduce
            - name: MR_CLUSTER_ID
              value: map-reduce
            - name: MR_WORKER_MEMORY_MB_MAX
              value: "768"
            - name: MR_LOG_FORMAT
              value: json
            - name: MR_LOG_LEVEL
              value: INFO
            - name: MR_METRICS_ADDRESS
              value: 0.0.0.0:9100
          ports:
            - name: control
              containerPort: 9000
            - name: metrics
              containerPort: 9100
          # With /health, one missing pod would make all other pods unready.
          readinessProbe:
            httpGet:
              path: /ready
              port: metrics
            periodSeconds: 10
            timeoutSeconds: 10
          # Use an HTTP probe, because a frozen node still accepts TCP connections.
          livenessProbe:
            httpGet:
              path: /alive
              port: metrics
            periodSeconds: 30
            timeoutSeconds: 20
          # At startup, a node waits up to a minute for its name to resolve, and then for its peers.
          startupProbe:
            httpGet:
              path: /alive
              port: metrics
            periodSeconds: 5
            timeoutSeconds: 20
            failureThreshold: 60
          resources:
            requests: # low, so that five nodes fit on a laptop
              cpu: 100m
              memory: 256Mi
            limits:
              cpu: "2"
              memory: 2Gi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: certs
              mountPath: /certs
              readOnly: true
            - name: data
              mountPath: /data
      volumes:
        - name: certs
          secret:
            secretName: map-reduce-node
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
