# The example application of docs/guides/production-application.md.
FROM docker.io/library/debian:12-slim
RUN apt-get update && apt-get install -y --no-install-recommends busybox-static postgresql-client
COPY index.cgi /app/cgi-bin/
