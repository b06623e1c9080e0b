# The image for the manifests in this directory. It installs the kvbus wheel that you put next to this file.
FROM docker.io/library/python:3.14-slim
COPY kvbus-*.whl /tmp/
RUN python -m venv /opt/kvbus \
    && /opt/kvbus/bin/pip install --no-cache-dir "$(echo /tmp/kvbus-*.whl)[speed,gateway,kubernetes,s3]" \
    && useradd --uid 10001 kvbus && install --directory --owner=kvbus /data /keys
ENV PATH=/opt/kvbus/bin:$PATH
USER 10001
ENTRYPOINT ["kvbus"]
