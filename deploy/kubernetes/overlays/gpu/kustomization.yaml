# Four workers with one NVIDIA GPU each, using an image that is built for CUDA. With the server, they request 17 CPUs and
# 33 GiB of memory.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../base
# Set newName to the image that holds your project, such as registry.example.net/my-project. The server runs from it too.
# Nodes keep an image that they have pulled, so give each build a new tag.
images:
  - name: loscar-worker
    newName: loscar-worker
    newTag: cuda
configMapGenerator:
  - name: loscar-options
    behavior: merge
    literals:
      - LOSCAR_DEVICE=cuda
      - LOSCAR_THREADS=4
patches:
  - path: workers.yaml
