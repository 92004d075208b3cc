# Rendered from deploy/chart by `make manifests`; do not edit.
apiVersion: v1
kind: ConfigMap
metadata:
  name: colocation-advisor-cronjobs
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
data:
  COLOCATE_SCHEDULE__BUILT_IN: 'false'
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: colocation-advisor-placements
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
    app.kubernetes.io/component: jobs
spec:
  schedule: '* * * * *'
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 120
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 3
  jobTemplate:
    spec:
      backoffLimit: 0
      activeDeadlineSeconds: 600
      template:
        metadata:
          labels:
            app.kubernetes.io/component: jobs
            app.kubernetes.io/name: colocation-advisor
            colocation.internal/ignore: 'true'
        spec:
          restartPolicy: Never
          serviceAccountName: colocation-advisor
          automountServiceAccountToken: true
          enableServiceLinks: false
          securityContext:
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            runAsGroup: 10001
            runAsNonRoot: true
            runAsUser: 10001
            seccompProfile:
              type: RuntimeDefault
          affinity:
            podAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
              - topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: colocation-advisor
                    app.kubernetes.io/component: writer
          containers:
          - name: jobs
            image: colocation-advisor:0.1.0
            imagePullPolicy: IfNotPresent
            terminationMessagePolicy: FallbackToLogsOnError
            securityContext:
              allowPrivilegeEscalation: false
              capabilities:
                drop:
                - ALL
              readOnlyRootFilesystem: true
            args:
            - collect
            - placements
            env:
            - name: COLOCATE_CONFIG
              value: /etc/colocate/settings/colocate.toml
            envFrom:
            - configMapRef:
                name: colocation-advisor-disks
                optional: true
            - configMapRef:
                name: colocation-advisor-disk-reservations
                optional: true
            - configMapRef:
                name: colocation-advisor-streams
                optional: true
            - configMapRef:
                name: colocation-advisor-host-pools
                optional: true
            - configMapRef:
                name: colocation-advisor-cronjobs
                optional: true
            - configMapRef:
                name: colocation-advisor-admission-token
                optional: true
            - configMapRef:
                name: colocation-advisor-client-certificates
                optional: true
            resources:
              limits:
                memory: 4Gi
              requests:
                cpu: 250m
                memory: 768Mi
            volumeMounts:
            - name: history
              mountPath: /var/lib/colocate
            - name: scratch
              mountPath: /tmp
            - name: settings
              mountPath: /etc/colocate/settings/colocate.toml
              subPath: colocate.toml
              readOnly: true
            - name: openwhisk
              mountPath: /etc/colocate/openwhisk
              readOnly: true
          volumes:
          - name: history
            persistentVolumeClaim:
              claimName: colocation-advisor
          - name: scratch
            emptyDir: {}
          - name: settings
            configMap:
              name: colocation-advisor
          - name: openwhisk
            secret:
              secretName: colocation-advisor-openwhisk
              optional: true
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: colocation-advisor-collect
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
    app.kubernetes.io/component: jobs
spec:
  schedule: '*/5 * * * *'
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 120
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 3
  jobTemplate:
    spec:
      backoffLimit: 0
      activeDeadlineSeconds: 600
      template:
        metadata:
          labels:
            app.kubernetes.io/component: jobs
            app.kubernetes.io/name: colocation-advisor
            colocation.internal/ignore: 'true'
        spec:
          restartPolicy: Never
          serviceAccountName: colocation-advisor
          automountServiceAccountToken: true
          enableServiceLinks: false
          securityContext:
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            runAsGroup: 10001
            runAsNonRoot: true
            runAsUser: 10001
            seccompProfile:
              type: RuntimeDefault
          affinity:
            podAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
              - topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: colocation-advisor
                    app.kubernetes.io/component: writer
          containers:
          - name: jobs
            image: colocation-advisor:0.1.0
            imagePullPolicy: IfNotPresent
            terminationMessagePolicy: FallbackToLogsOnError
            securityContext:
              allowPrivilegeEscalation: false
              capabilities:
                drop:
                - ALL
              readOnlyRootFilesystem: true
            args:
            - collect
            env:
            - name: COLOCATE_CONFIG
              value: /etc/colocate/settings/colocate.toml
            envFrom:
            - configMapRef:
                name: colocation-advisor-disks
                optional: true
            - configMapRef:
                name: colocation-advisor-disk-reservations
                optional: true
            - configMapRef:
                name: colocation-advisor-streams
                optional: true
            - configMapRef:
                name: colocation-advisor-host-pools
                optional: true
            - configMapRef:
                name: colocation-advisor-cronjobs
                optional: true
            - configMapRef:
                name: colocation-advisor-admission-token
                optional: true
            - configMapRef:
                name: colocation-advisor-client-certificates
                optional: true
            resources:
              limits:
                memory: 4Gi
              requests:
                cpu: 250m
                memory: 768Mi
            volumeMounts:
            - name: history
              mountPath: /var/lib/colocate
            - name: scratch
              mountPath: /tmp
            - name: settings
              mountPath: /etc/colocate/settings/colocate.toml
              subPath: colocate.toml
              readOnly: true
            - name: openwhisk
              mountPath: /etc/colocate/openwhisk
              readOnly: true
          volumes:
          - name: history
            persistentVolumeClaim:
              claimName: colocation-advisor
          - name: scratch
            emptyDir: {}
          - name: settings
            configMap:
              name: colocation-advisor
          - name: openwhisk
            secret:
              secretName: colocation-advisor-openwhisk
              optional: true
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: colocation-advisor-learn
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
    app.kubernetes.io/component: jobs
spec:
  schedule: '*/15 * * * *'
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 120
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 3
  jobTemplate:
    spec:
      backoffLimit: 0
      activeDeadlineSeconds: 600
      template:
        metadata:
          labels:
            app.kubernetes.io/component: jobs
            app.kubernetes.io/name: colocation-advisor
            colocation.internal/ignore: 'true'
        spec:
          restartPolicy: Never
          serviceAccountName: colocation-advisor
          automountServiceAccountToken: true
          enableServiceLinks: false
          securityContext:
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            runAsGroup: 10001
            runAsNonRoot: true
            runAsUser: 10001
            seccompProfile:
              type: RuntimeDefault
          affinity:
            podAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
              - topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: colocation-advisor
                    app.kubernetes.io/component: writer
          containers:
          - name: jobs
            image: colocation-advisor:0.1.0
            imagePullPolicy: IfNotPresent
            terminationMessagePolicy: FallbackToLogsOnError
            securityContext:
              allowPrivilegeEscalation: false
              capabilities:
                drop:
                - ALL
              readOnlyRootFilesystem: true
            args:
            - learn
            env:
            - name: COLOCATE_CONFIG
              value: /etc/colocate/settings/colocate.toml
            envFrom:
            - configMapRef:
                name: colocation-advisor-disks
                optional: true
            - configMapRef:
                name: colocation-advisor-disk-reservations
                optional: true
            - configMapRef:
                name: colocation-advisor-streams
                optional: true
            - configMapRef:
                name: colocation-advisor-host-pools
                optional: true
            - configMapRef:
                name: colocation-advisor-cronjobs
                optional: true
            - configMapRef:
                name: colocation-advisor-admission-token
                optional: true
            - configMapRef:
                name: colocation-advisor-client-certificates
                optional: true
            resources:
              limits:
                memory: 4Gi
              requests:
                cpu: 250m
                memory: 768Mi
            volumeMounts:
            - name: history
              mountPath: /var/lib/colocate
            - name: scratch
              mountPath: /tmp
            - name: settings
              mountPath: /etc/colocate/settings/colocate.toml
              subPath: colocate.toml
              readOnly: true
            - name: openwhisk
              mountPath: /etc/colocate/openwhisk
              readOnly: true
          volumes:
          - name: history
            persistentVolumeClaim:
              claimName: colocation-advisor
          - name: scratch
            emptyDir: {}
          - name: settings
            configMap:
              name: colocation-advisor
          - name: openwhisk
            secret:
              secretName: colocation-advisor-openwhisk
              optional: true
