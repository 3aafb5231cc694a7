# Image for one node of a cluster.
#
#   docker build -t map-reduce .
#   docker run --rm map-reduce --help
#
# scripts/batch_run starts several nodes with their certificates. For other ways to start them, see
# compose.yaml and docs/operating/installing-by-hand.md. All nodes and clients must use the same
# minor version of Python.
ARG PYTHON_IMAGE=python:3.11-slim

# Build tools stay in this stage, and are not copied into the final image.
FROM ${PYTHON_IMAGE} AS build
RUN python3 -m venv /opt/map-reduce
ENV PATH=/opt/map-reduce/bin:$PATH
WORKDIR /build
COPY constraints.txt requirements-dev.txt ./
# Containers also create certificates (compose.yaml) and serve /metrics. The packages for these
# features are pinned in requirements-dev.txt.
# All bytecode is compiled once, at the end of this stage.
RUN pip install --no-cache-dir --disable-pip-version-check --no-compile \
    -r constraints.txt -c requirements-dev.txt cryptography prometheus-client
# The C extension is optional (docs/decisions/0011-compiled-loops.md). If no compiler is available,
# the package produces the same results in pure Python.
RUN command -v gcc >/dev/null \
    || { apt-get update -qq && apt-get install -y -qq --no-install-recommends gcc libc6-dev; } \
    || echo 'No C compiler: continuing without the C extension.'
COPY LICENSE README.md pyproject.toml setup.py ./
COPY native ./native
COPY map_reduce ./map_reduce
RUN pip install --no-cache-dir --disable-pip-version-check --no-compile --no-deps . \
    && pip uninstall --quiet --yes pip setuptools \
    && find /opt/map-reduce -name __pycache__ -prune -exec rm -rf {} + \
    && python3 -m compileall -q /opt/map-reduce/lib

FROM ${PYTHON_IMAGE}
COPY --from=build /opt/map-reduce /opt/map-reduce
ENV PATH=/opt/map-reduce/bin:$PATH PYTHONUNBUFFERED=1 \
    MR_PORT=9000 MR_DATA_FOLDER=/data MR_CERTS_FOLDER=/certs

# A new volume inherits the owner of the directory on which it is mounted.
RUN useradd --create-home --uid 1000 node \
    && mkdir /data /certs && chown node: /data /certs && chmod 700 /data /certs
USER node
WORKDIR /home/node
VOLUME /data
EXPOSE 9000

# A node hands over its data before it exits, so allow it enough time (docker stop -t 30).
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=30s --timeout=10s --start-period=20s --retries=3 CMD ["map-reduce", "ping"]

ENTRYPOINT ["map-reduce"]
CMD ["node"]
