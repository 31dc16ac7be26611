# The images of the parameter server and of a worker. `docker compose build` builds both. To build one by hand, run this
# in the repository's root:
#   docker build -f deploy/docker/Dockerfile --target worker -t loscar-worker .
# For NVIDIA GPUs, add --build-arg TORCH_INDEX_URL=https://download.pytorch.org/whl/cu130 or the index of another CUDA
# version. CUDA 12.6 needs a base with Python 3.11. The host then needs the NVIDIA driver and container toolkit.
# The base can be any image of Debian or Ubuntu with Python 3.11 or newer, venv and pip.
ARG BASE_IMAGE=python:3.15-slim

# The dependencies have their own layers, so that a change to the code does not install them again.
FROM ${BASE_IMAGE} AS common
# Optional settings for pip's package index. Each stage that downloads repeats them, because the classic builder does not
# pass arguments on to a later stage.
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_FIND_LINKS
ARG PIP_TRUSTED_HOST
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1 PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1
# A new volume inherits the owner of the directory on which it is mounted.
RUN useradd --uid 10001 --user-group --no-create-home --home-dir /tmp --shell /usr/sbin/nologin loscar \
    && install -d -o loscar -g loscar /var/lib/loscar /var/lib/loscar/checkpoints \
    && install -d -m 1777 /var/lib/loscar/data /project \
    && python3 -m venv --without-pip /opt/loscar
WORKDIR /build
COPY pyproject.toml constraints.txt deploy/docker/requirements.py wheels* /build/
RUN python3 requirements.py container metrics > requirements.txt \
    && python3 -m pip --python /opt/loscar/bin/python install --find-links /build -c constraints.txt -r requirements.txt
ENV PATH=/opt/loscar/bin:$PATH
LABEL org.opencontainers.image.version=0.2.0 org.opencontainers.image.licenses=Apache-2.0
ENTRYPOINT ["loscar-entry"]

FROM common AS package
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_FIND_LINKS
ARG PIP_TRUSTED_HOST
COPY . /build
RUN PYTHONPATH=deploy python deploy/docker/remove_secrets.py \
    && python -m pip install --no-deps --root /package . \
    && install deploy/docker/entry.sh /package/opt/loscar/bin/loscar-entry

# The server needs no PyTorch.
FROM common AS server
COPY --from=package /package /
USER 10001:10001
WORKDIR /var/lib/loscar
EXPOSE 50051
HEALTHCHECK --interval=15s --timeout=20s --start-period=5m --retries=3 CMD ["loscar-entry", "health"]
ARG REVISION
LABEL org.opencontainers.image.title="LOSCAR server" org.opencontainers.image.revision=$REVISION
CMD ["server"]

FROM common AS worker
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_FIND_LINKS
ARG PIP_TRUSTED_HOST
# Git decides which files of a project are copied. A mounted project may belong to another user than the container's.
RUN (command -v git || (apt-get update && apt-get install --yes --no-install-recommends git)) \
    && rm -rf /var/lib/apt/lists/* \
    && git config --system safe.directory '*'
# Package index for PyTorch. If empty, PyTorch comes from the same index as the other packages.
ARG TORCH_INDEX_URL=https://download.pytorch.org/whl/cpu
RUN python requirements.py worker > requirements.txt \
    && python -m pip install --find-links /build \
        ${TORCH_INDEX_URL:+--extra-index-url "$TORCH_INDEX_URL"} -c constraints.txt -r requirements.txt
# A build for GPUs has Triton, which compiles code at run time, even for some operations outside of `torch.compile`.
RUN if ls -d /opt/loscar/lib/*/site-packages/triton; then \
        headers=$(python -c 'import sys; print("python3-dev" * (sys.base_prefix == "/usr"))') \
        && apt-get update && apt-get install --yes --no-install-recommends g++ $headers && rm -rf /var/lib/apt/lists/*; \
    fi
COPY --from=package /package /
# A project's requirements, such as torchvision, must come from the same index as PyTorch.
ENV TORCH_INDEX_URL=$TORCH_INDEX_URL LOSCAR_DATA_DIR=/var/lib/loscar/data
USER 10001:10001
WORKDIR /var/lib/loscar
ARG REVISION
LABEL org.opencontainers.image.title="LOSCAR worker" org.opencontainers.image.revision=$REVISION
CMD ["join", "--task", "digits"]
