# Image of a worker with the CPU build of PyTorch. Build it from the repository root:
#   docker build -f deploy/docker/worker.Dockerfile -t loscar-worker .
# For NVIDIA GPUs, add --build-arg TORCH_INDEX_URL=https://download.pytorch.org/whl/cu126 or the index of another CUDA
# version. The host then needs the NVIDIA driver and container toolkit.
# The base can be any image with Python 3.11 or newer, venv and pip.
ARG BASE_IMAGE=python:3.11-slim-bookworm

FROM ${BASE_IMAGE} AS dependencies
# Optional settings for pip's package index. By default, pip uses PyPI.
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_FIND_LINKS
ARG PIP_TRUSTED_HOST
# Package index for PyTorch. If empty, PyTorch comes from the same index as the other packages.
ARG TORCH_INDEX_URL=https://download.pytorch.org/whl/cpu
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1
RUN python3 -m venv --without-pip /opt/loscar
WORKDIR /build
COPY pyproject.toml constraints.txt deploy/docker/requirements.py wheels* /build/
RUN python3 requirements.py worker > requirements.txt \
    && python3 -m pip --python /opt/loscar/bin/python install --find-links /build \
        ${TORCH_INDEX_URL:+--extra-index-url "$TORCH_INDEX_URL"} -c constraints.txt -r requirements.txt

FROM dependencies AS project
# pip downloads the build backend here. Unlike BuildKit, the classic builder does not pass arguments on to a later stage.
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_FIND_LINKS
ARG PIP_TRUSTED_HOST
COPY . /build
RUN python3 -m pip wheel --no-deps --wheel-dir /wheels .

FROM ${BASE_IMAGE}
# A new volume inherits the owner of the directory on which it is mounted.
RUN useradd --uid 10001 --user-group --no-create-home --home-dir /tmp --shell /usr/sbin/nologin loscar \
    && cd /var/lib && install -d -o loscar -g loscar loscar \
    && install -d -m 1777 loscar/data /project
# The dependencies have their own layer, so that a code change does not rebuild them.
COPY --from=dependencies /opt/loscar /opt/loscar
COPY --from=project /wheels /wheels
COPY --from=project /build/deploy/docker/entry.sh /opt/loscar/bin/loscar-entry
RUN PYTHONDONTWRITEBYTECODE=1 python3 -m pip --python /opt/loscar/bin/python install --disable-pip-version-check \
        --no-cache-dir --no-index --no-deps /wheels/*.whl
ENV PATH=/opt/loscar/bin:$PATH PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1 LOSCAR_DATA_DIR=/var/lib/loscar/data
# A project's requirements, such as torchvision, must come from the same index as PyTorch.
ARG TORCH_INDEX_URL=https://download.pytorch.org/whl/cpu
ENV TORCH_INDEX_URL=$TORCH_INDEX_URL
USER 10001:10001
WORKDIR /var/lib/loscar
HEALTHCHECK --interval=60s --timeout=30s --start-period=120s --retries=3 CMD ["loscar-entry", "health"]
ARG REVISION
LABEL org.opencontainers.image.title="LOSCAR worker" org.opencontainers.image.version=0.1.0 \
    org.opencontainers.image.revision=$REVISION org.opencontainers.image.licenses=Apache-2.0
ENTRYPOINT ["loscar-entry"]
CMD ["join", "--task", "digits"]
