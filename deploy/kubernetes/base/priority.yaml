# No worker can train without the server, so on a full cluster the server is scheduled first, or takes the place of a
# pod with the default priority. A PriorityClass belongs to no namespace: all installations of a cluster share this one.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: loscar-server-first
  labels:
    app.kubernetes.io/name: loscar
value: 1000
description: Schedules a LOSCAR server before its workers.
