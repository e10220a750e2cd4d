# PostgreSQL with default settings. Beside it, each pod keeps appending its UID to a file, which exposes a zombie's writes.
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: db, namespace: default }
spec:
  selector:
    matchLabels: { app: db }
  template:
    metadata:
      labels: { app: db }
    spec:
      securityContext: { runAsUser: 999, runAsGroup: 999, fsGroup: 999 }
      containers:
        - name: postgres
          image: postgres:test
          env:
            - { name: PGDATA, value: /data/postgres }
            - { name: POD_UID, valueFrom: { fieldRef: { fieldPath: metadata.uid } } }
          args:
            - |
              if [ ! -e $PGDATA ]; then
                initdb --auth=trust --data-checksums --no-locale
                echo "host all all all trust" >>$PGDATA/pg_hba.conf
              fi
              while sleep 0.2; do echo $POD_UID || true; done >>/data/writers &
              exec postgres -c listen_addresses='*' -c unix_socket_directories=/tmp
          resources: { requests: { cpu: 200m } }
          volumeMounts:
            - { name: data, mountPath: /data }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOncePod]
        storageClassName: holdfast-data
        resources: { requests: { storage: 2Gi } }
