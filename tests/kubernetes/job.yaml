# A Job that starts a successor only for a failed pod, and that fails itself unless the pod was disrupted.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: job, namespace: default }
spec:
  accessModes: [ReadWriteOnce]
  storageClassName: holdfast
  resources: { requests: { storage: 1Gi } }
---
apiVersion: batch/v1
kind: Job
metadata: { name: job, namespace: default }
spec:
  backoffLimit: 0
  podFailurePolicy:
    rules: [{ action: Ignore, onPodConditions: [{ type: DisruptionTarget }] }]
  template:
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 1
      containers:
        - name: job
          image: postgres:test
          # The first pod waits, and its successor completes the Job.
          args: ["[ -e /data/begun ] || { echo >/data/begun; sync /data/begun; sleep 100000; }"]
          readinessProbe: { exec: { command: [cat, /data/begun] }, periodSeconds: 2 }
          volumeMounts:
            - { name: data, mountPath: /data }
      volumes:
        - { name: data, persistentVolumeClaim: { claimName: job } }
