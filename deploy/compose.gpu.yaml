# Variant of compose.worker.yaml for a machine with NVIDIA GPUs. docs/guides/docker-compose.md explains how to build its
# image.

services:
  worker:
    extends:
      file: compose.worker.yaml
      service: worker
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
  project:
