# Builds the default images of compose.yaml: docker-compose -f deploy/compose.images.yaml build
# Custom images (LOSCAR_SERVER_IMAGE, LOSCAR_WORKER_IMAGE) are not affected.

services:
  server:
    image: loscar-server
    build:
      context: ..
      dockerfile: deploy/docker/server.Dockerfile
      args:
        BASE_IMAGE: ${LOSCAR_BASE_IMAGE:-python:3.11-slim-bookworm}
        REVISION: ${LOSCAR_REVISION:-}
        PIP_INDEX_URL: ${PIP_INDEX_URL:-}
        PIP_EXTRA_INDEX_URL: ${PIP_EXTRA_INDEX_URL:-}

  worker:
    image: loscar-worker
    build:
      context: ..
      dockerfile: deploy/docker/worker.Dockerfile
      args:
        BASE_IMAGE: ${LOSCAR_BASE_IMAGE:-python:3.11-slim-bookworm}
        TORCH_INDEX_URL: ${TORCH_INDEX_URL-https://download.pytorch.org/whl/cpu}
        REVISION: ${LOSCAR_REVISION:-}
        PIP_INDEX_URL: ${PIP_INDEX_URL:-}
        PIP_EXTRA_INDEX_URL: ${PIP_EXTRA_INDEX_URL:-}
