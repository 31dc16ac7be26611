# An image that holds your project and its requirements, for Kubernetes and Swarm. Build the target `worker` of the
# Dockerfile beside this file first, and give your project's directory as the context:
#   docker build -f deploy/docker/project.Dockerfile -t my-project ~/my-project
# Secrets and the files that Git ignores are left out. To include some, add --build-arg LOSCAR_INCLUDE=data,.env.
ARG WORKER_IMAGE=loscar-worker

# This stage sees the whole context, but none of its layers becomes a part of the image.
FROM ${WORKER_IMAGE} AS sources
USER root
COPY . /context
WORKDIR /context
ARG LOSCAR_INCLUDE
RUN python -P -m loscar_container.select_files /opt/loscar-project && chmod -R u+w,a+rX /opt/loscar-project

FROM ${WORKER_IMAGE}
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_FIND_LINKS
ARG PIP_TRUSTED_HOST
COPY --from=sources /opt/loscar-project /opt/loscar-project
USER root
RUN loscar-entry install
USER 10001:10001
