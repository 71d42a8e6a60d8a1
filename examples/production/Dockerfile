# An image with Ray and raylite. See docs/operations/containers.md. From the repository's root, run:
#
#   podman build -f examples/production/Dockerfile -t raylite .
#
# By itself, the image serves databases from one process. compose.yaml runs it as a node of a cluster instead.

FROM python:3.11-slim-bookworm

RUN --mount=type=bind,target=/source,rw \
    pip install -c /source/constraints.txt --no-cache-dir /source \
    && useradd --uid 1000 --home-dir /var/lib/raylite --no-create-home raylite \
    && install -d -o raylite -g raylite -m 700 /var/lib/raylite

USER 1000
WORKDIR /var/lib/raylite
ENV RAYLITE_DATA=/var/lib/raylite/data
EXPOSE 8787
CMD ["raylite", "serve", "--local", "--host", "0.0.0.0", "--token-file", "/var/lib/raylite/token"]
