# docker build --file compose/Dockerfile --tag kvbus .
FROM docker.io/library/python:3.14-slim AS build
# For kvbus autoscale in Kubernetes: --build-arg EXTRAS=speed,gateway,s3,kubernetes
ARG EXTRAS=speed,gateway,s3
WORKDIR /source
COPY . .
# The lock file also lists the development tools, so it is used only as a version constraint.
RUN sed '/^ /d; s/ *\\$//' requirements.lock > /versions.txt \
    && python -m venv /opt/kvbus \
    && /opt/kvbus/bin/pip install --no-cache-dir --constraint /versions.txt ".[$EXTRAS]"

FROM docker.io/library/python:3.14-slim
# The base image has no bytecode, and the user kvbus cannot write any. Each health check would compile its imports again.
RUN python -m compileall -q -x '/(site-packages|tests?)/' "$(python -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')"
COPY --from=build /opt/kvbus /opt/kvbus
COPY --chmod=755 compose/entrypoint.sh /usr/local/bin/
RUN useradd --uid 10001 kvbus && install --directory --owner=kvbus /data /keys
ENV PATH=/opt/kvbus/bin:$PATH
USER 10001
VOLUME /data
EXPOSE 7400 7401 7402 7403
# Bypass any proxy from Docker's configuration, because it cannot reach this container's loopback interface.
HEALTHCHECK --interval=5s --timeout=5s --start-period=60s \
    CMD ["python", "-c", "from urllib.request import *; build_opener(ProxyHandler({})).open('http://127.0.0.1:7403/readyz', timeout=4)"]
ENTRYPOINT ["entrypoint.sh"]
