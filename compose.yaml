# A cluster on one machine by Docker Compose:
#
#   docker compose up --build --scale node=5
#   docker compose run --rm client status
#   docker compose run --rm --entrypoint python client my_script.py
#   docker compose stop
#
# `stop` keeps the nodes' data for the next `up`. After `docker compose down`, the cluster starts
# without its cache, jobs and results, because each node's /data is an anonymous volume.
#
# Scale it up or down at any time, by the first command with another number. After fewer nodes:
#
#   docker compose exec node map-reduce ring --accept --address node:9000
#
# The service `certificates` makes certificates at the first start, for the addresses that Docker gives
# to this network, and renews them a month before they end. They stay in the volumes `authority` (the
# key that can make more, which no node sees), `node-certs` and `client-certs`. Several machines:
# docs/operating/installing-by-hand.md.
x-node: &image
  image: ${MR_IMAGE:-map-reduce}
  build:
    context: .
    args:
      PYTHON_IMAGE: ${MR_PYTHON_IMAGE:-python:3.11-slim}

services:
  certificates:
    <<: *image
    user: root # of volumes that are new; what nodes and clients read is then the image's user's
    init: true
    restart: unless-stopped
    entrypoint: ["sh", "-euc"]
    command:
      - |
        umask 077
        rm -f /tmp/made
        cd /authority
        [ -e authorities.pem ] || map-reduce certs init --folder .
        network=$$(hostname -i | sed 's#[0-9]*$$#0/24#') # its first 254 addresses, as Docker begins there
        [ "$$(cat network || true)" = "$$network" ] || rm -rf node
        [ -e node/certificate.pem ] ||
          map-reduce certs issue node --folder . --network "$$network" --host node
        printf '%s\n' "$$network" >network
        [ -e client/certificate.pem ] || map-reduce certs issue --client client --folder .
        while :; do
          map-reduce certs renew --folder .
          cp node/* /node-certs/
          cp client/* /client-certs/
          chown -R 1000:1000 /node-certs /client-certs
          chmod 700 /node-certs /client-certs
          touch /tmp/made
          sleep 86400
        done
    healthcheck:
      test: ["CMD", "test", "-e", "/tmp/made"]
      interval: 3s
      retries: 20
    volumes: ["authority:/authority", "node-certs:/node-certs", "client-certs:/client-certs"]
    networks: [ring]

  node:
    <<: *image
    command: ["node", "--found", "--join", "node:9000"]
    init: true
    restart: unless-stopped
    stop_grace_period: 30s
    environment:
      MR_HOST: auto
      MR_CLUSTER_ID: compose
      MR_LOG_LEVEL: INFO
      MR_METRICS_ADDRESS: ${MR_METRICS_ADDRESS:-} # docs/operating/metrics.md
    volumes: ["node-certs:/certs:ro"]
    networks: [ring]
    depends_on:
      certificates:
        condition: service_healthy

  client:
    <<: *image
    profiles: [client]
    environment:
      MAP_REDUCE_ADDRESS: node:9000
    volumes: ["client-certs:/certs:ro", ".:/work:ro"]
    working_dir: /work
    networks: [ring]

networks:
  ring:

volumes:
  authority:
  node-certs:
  client-certs:
