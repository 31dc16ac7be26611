# Eight workers with two CPUs each. With the server, they request 17 CPUs and 9 GiB of memory.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../base
# Set newName to the image that holds your project, such as registry.example.net/my-project. The server runs from it too.
# Nodes keep an image that they have pulled, so give each build a new tag.
images:
  - name: loscar-worker
    newName: loscar-worker
    newTag: latest
configMapGenerator:
  - name: loscar-options
    behavior: merge
    literals:
      - LOSCAR_DEVICE=cpu
      - LOSCAR_THREADS=2
patches:
  - path: workers.yaml
