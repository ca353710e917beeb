apiVersion: v1
kind: ServiceAccount
metadata: {name: shop}
---
apiVersion: v1
kind: Pod
metadata: {name: shop}
spec:
  serviceAccountName: shop
  securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: shop
      image: understudy:dev
      command: [tini, --, sleep, infinity]
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      env:
        - {name: UNDERSTUDY_ENDPOINTS, value: "shop-db:7400"}
        - {name: UNDERSTUDY_CLIENT_CA, value: /tls/ca.crt}
        - name: UNDERSTUDY_USER
          valueFrom: {secretKeyRef: {name: shop-db-user-app-user, key: username}}
        - name: UNDERSTUDY_PASSWORD
          valueFrom: {secretKeyRef: {name: shop-db-user-app-user, key: password}}
      readinessProbe:
        exec: {command: [understudy, put, orders/1, placed, --timeout=10s]}
        timeoutSeconds: 15
      volumeMounts:
        - {name: tls, mountPath: /tls}
  volumes:
    - name: tls
      secret: {secretName: shop-db-tls, items: [{key: ca.crt, path: ca.crt}]}
