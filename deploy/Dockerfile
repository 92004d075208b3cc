# docker build -f deploy/Dockerfile -t colocation-advisor:0.1.0 .
FROM python:3.11-slim AS build
WORKDIR /src
COPY pyproject.toml README.md CHANGELOG.md ARCHITECTURE.md ./
COPY pipeline pipeline
COPY featurestore featurestore
COPY rules rules
COPY jobs jobs
RUN python -m venv /opt/colocate \
    && /opt/colocate/bin/pip install --no-cache-dir '.[otel]'

FROM python:3.11-slim
COPY --from=build /opt/colocate /opt/colocate
# The root file system is read-only: the build compiles the bytecode, and the JIT cache goes to /tmp.
ENV PATH=/opt/colocate/bin:$PATH \
    PYTHONDONTWRITEBYTECODE=1 \
    PYTHONUNBUFFERED=1 \
    NUMBA_CACHE_DIR=/tmp/numba \
    HOME=/tmp
WORKDIR /var/lib/colocate
USER 10001:10001
EXPOSE 8443
ENTRYPOINT ["colocate"]
CMD ["--help"]
