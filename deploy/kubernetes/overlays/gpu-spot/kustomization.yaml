# The overlay `gpu` for nodes that are often preempted. Set the images and the number of workers in that overlay.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../gpu
components:
  - ../../components/spot
