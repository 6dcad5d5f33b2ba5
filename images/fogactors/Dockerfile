# All roles but the broker's and Redis'. Your own image is made FROM this one; docs/tutorial.md.
# The context is what images/build puts together.
ARG BASE=python:3.13-slim
FROM ${BASE}

COPY constraints.txt fogactors-*.whl /tmp/fogactors/
RUN set -eu \
 && python3 -m venv /opt/fogactors \
 && /opt/fogactors/bin/pip install --disable-pip-version-check --no-cache-dir \
        -c /tmp/fogactors/constraints.txt "$(echo /tmp/fogactors/fogactors-*.whl)[web]" \
 && rm -rf /tmp/fogactors \
 && mkdir -p /srv/fogactors \
 && install -d -o 10001 -g 10001 -m 0700 /data

ENV PATH=/opt/fogactors/bin:${PATH} \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    # A name that is not there, as that of a host that is down, is asked for at the site's name server. Where that does
    # not answer, the C library waits for ten seconds, in one of few threads, and misses that the name is back meanwhile.
    RES_OPTIONS="timeout:1 attempts:2" \
    FOGACTORS_BUS__BOOT_WAIT_S=120 \
    FOGACTORS_BUS__SETUP_WAIT_S=120 \
    FOGACTORS_PROBE__HOST=0.0.0.0 \
    FOGACTORS_PROBE__PORT=9101

LABEL org.opencontainers.image.title="fogactors" \
      org.opencontainers.image.description="Executors, the reaper of dead letters, the sink of metrics, the console, and the command" \
      org.opencontainers.image.licenses="Apache-2.0"

# Modules and actors.toml are looked for here.
WORKDIR /srv/fogactors
USER 10001:10001
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=5s --timeout=5s --start-period=30s --retries=6 CMD ["fogactors", "probe", "livez"]
ENTRYPOINT ["fogactors"]
CMD ["--help"]
