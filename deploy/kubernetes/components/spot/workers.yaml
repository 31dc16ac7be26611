apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: loscar-worker
spec:
  # Required before Kubernetes 1.33. Nothing connects to a worker, so the Service does not exist.
  serviceName: loscar-worker
  # A worker that finds no node must not hold up the others.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: loscar
      app.kubernetes.io/component: worker
  template:
    spec:
      restartPolicy: Always
      containers:
        - name: worker
          env:
            - name: LOSCAR_SLOT
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
          # A StatefulSet would restart a worker that exits, even at the end of the run.
          args: [join, --project=/project, --idle-after-success]
