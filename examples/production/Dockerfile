# An image with Ray and raylite, for compose.yaml. It has never been built. From the repository's root, run:
#
#   docker build -f examples/production/Dockerfile -t registry.example/raylite:TAG .
#
# Every node needs the same Python, down to the patch number. Build once, and run that image on all machines.

FROM python:3.12-slim-bookworm

RUN --mount=type=bind,target=/source,rw \
    pip install -c /source/constraints.txt --no-cache-dir /source \
    && useradd --uid 1000 --home-dir /var/lib/raylite --no-create-home raylite \
    && install -d -o raylite -g raylite -m 700 /var/lib/raylite

USER 1000
WORKDIR /var/lib/raylite
ENV RAYLITE_DATA=/var/lib/raylite/data
CMD ["raylite", "--help"]
