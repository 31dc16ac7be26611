# The workers: an indexed Job in which index i is the worker loscar-worker-i. A replacement pod keeps that name and
# continues from the global model. All pods share one volume, which must be writable from several nodes.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: loscar-workers
  labels:
    app.kubernetes.io/name: loscar
    app.kubernetes.io/component: worker
spec:
  accessModes:
    - ReadWriteMany
  resources:
    requests:
      storage: 10Gi
---
apiVersion: batch/v1
kind: Job
metadata:
  name: loscar-worker
  labels:
    app.kubernetes.io/name: loscar
    app.kubernetes.io/component: worker
spec:
  completionMode: Indexed
  completions: 4
  parallelism: 4
  # Count failures per index, so that one worker that keeps failing does not end the others.
  backoffLimitPerIndex: 5
  podReplacementPolicy: Failed
  podFailurePolicy:
    rules:
      # Eviction and preemption do not count as failures.
      - action: Ignore
        onPodConditions:
          - type: DisruptionTarget
            status: "True"
      # Neither does `kubectl delete pod`, after which a worker exits with 143, or with 130 if it had not joined yet.
      - action: Ignore
        onExitCodes:
          containerName: worker
          operator: In
          values: [130, 143]
      # Do not retry errors that would recur or cause harm. docs/reference/exit-codes.md lists the exit codes. Code 7 is
      # retried, because a late worker succeeds once the server has written the results of the finished run.
      - action: FailIndex
        onExitCodes:
          containerName: worker
          operator: In
          values: [2, 3, 5, 6, 8, 9, 11, 12, 13, 15, 16, 17]
  template:
    metadata:
      labels:
        app.kubernetes.io/name: loscar
        app.kubernetes.io/component: worker
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: loscar
              app.kubernetes.io/component: worker
      containers:
        - name: worker
          image: loscar-worker
          imagePullPolicy: IfNotPresent
          args:
            - join
            - --project=/project
          envFrom:
            - configMapRef:
                name: loscar-options
          env:
            - name: LOSCAR_SLOT
              valueFrom:
                fieldRef:
                  fieldPath: metadata.annotations['batch.kubernetes.io/job-completion-index']
            - name: LOSCAR_JOIN
              value: loscar-server-0.loscar-server:50051
          # No probes: a worker that has lost its server keeps training, and must not be killed for that.
          resources:
            requests:
              cpu: "1"
              memory: 1Gi
              ephemeral-storage: 64Mi
            limits:
              cpu: "1"
              ephemeral-storage: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop:
                - ALL
          volumeMounts:
            - name: workers
              mountPath: /project
              subPathExpr: projects/$(LOSCAR_RUN_NAME)
            - name: workers
              mountPath: /var/lib/loscar/data
              subPath: data
            - name: tmp
              mountPath: /tmp
            # DataLoader processes pass their batches through shared memory, for which the default is too small.
            - name: tmp
              mountPath: /dev/shm
      volumes:
        - name: workers
          persistentVolumeClaim:
            claimName: loscar-workers
        - name: tmp
          emptyDir:
            medium: Memory
