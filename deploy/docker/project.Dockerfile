# An image that holds your project and its requirements, for Kubernetes and Swarm. Build the target `worker` of the
# Dockerfile beside this file first, and give your project's directory as the context:
#   docker build -f deploy/docker/project.Dockerfile -t my-project ~/my-project
ARG WORKER_IMAGE=loscar-worker

# A stage of its own keeps the deleted files out of the image's layers. `.loscar` holds the key of your local runs.
FROM ${WORKER_IMAGE} AS sources
USER root
COPY . /opt/loscar-project
RUN cd /opt/loscar-project \
    && find . -depth \( -name .loscar -o -name .git -o -name .venv -o -name venv -o -name __pycache__ \) -exec rm -rf {} + \
    && chmod -R u+w,a+rX .

FROM ${WORKER_IMAGE}
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_FIND_LINKS
ARG PIP_TRUSTED_HOST
COPY --from=sources /opt/loscar-project /opt/loscar-project
USER root
RUN loscar-entry install
USER 10001:10001
