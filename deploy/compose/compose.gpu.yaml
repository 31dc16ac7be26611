# Variant of compose.worker.yaml for a machine with NVIDIA GPUs. See docs/compose.md.

services:
  worker:
    extends:
      file: compose.worker.yaml
      service: worker
    image: ${LOSCAR_WORKER_IMAGE:-loscar-worker-cuda}
    build:
      context: ../..
      args:
        # A newer Python would get a PyTorch that has no build for CUDA 12.6.
        - BASE_IMAGE=${LOSCAR_BASE_IMAGE:-python:3.11-slim}
        - TORCH_INDEX_URL=${TORCH_INDEX_URL:-https://download.pytorch.org/whl/cu126}
    environment:
      LOSCAR_DEVICE: ${LOSCAR_DEVICE:-cuda}
    deploy:
      resources:
        reservations:
          devices:
            - driver: nvidia
              count: all
              capabilities: [gpu]

volumes:
  data:
