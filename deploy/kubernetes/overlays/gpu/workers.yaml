apiVersion: batch/v1
kind: Job
metadata:
  name: loscar-worker
spec:
  completions: 4
  parallelism: 4
  template:
    spec:
      tolerations:
        - key: nvidia.com/gpu
          operator: Exists
          effect: NoSchedule
      containers:
        - name: worker
          resources:
            requests:
              cpu: "4"
              memory: 8Gi
            limits:
              cpu: "4"
              nvidia.com/gpu: "1"
