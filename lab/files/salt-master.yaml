# Modeled on https://github.com/scality/metalk8s, salt/metalk8s/salt/master/files/salt-master-manifest.yaml.j2.
apiVersion: v1
kind: Pod
metadata:
  name: salt-master
  namespace: kube-system
  labels: {app: salt-master, app.kubernetes.io/name: salt-master, metalk8s.scality.com/version: '@VERSION@'}
  annotations: {metalk8s-lab/image: '@DIGEST@', metalk8s-lab/restarted: 'never'}
spec:
  hostNetwork: true
  shareProcessNamespace: true
  priorityClassName: system-cluster-critical
  terminationGracePeriodSeconds: 10
  # The last three fields apply only to containers, so Kubernetes ignores them here. MetalK8s's Pod has them too.
  securityContext:
    runAsUser: 0
    fsGroup: 0
    readOnlyRootFilesystem: true
    allowPrivilegeEscalation: false
    capabilities: {drop: [ALL]}
  containers:
    - name: salt-master
      image: '@IMAGE@'
      imagePullPolicy: Never
      env:
        - {name: LANG, value: C.UTF-8}
      ports:
        - {name: publisher, containerPort: 4505}
        - {name: requestserver, containerPort: 4506}
      @MASTER_FIELDS@
      volumeMounts:
        - {name: config, mountPath: /etc/salt}
        - {name: cache, mountPath: /var/cache/salt}
        - {name: run, mountPath: /var/run/salt}
        - {name: states, mountPath: '@ARCHIVE@/salt', readOnly: true}
        - {name: pillar, mountPath: '@ARCHIVE@/pillar', readOnly: true}
        - {name: metalk8s-config, mountPath: /etc/metalk8s, readOnly: true}
        - {name: kubernetes-pki, mountPath: /etc/kubernetes/pki, readOnly: true}
    - name: salt-api
      image: '@IMAGE@'
      imagePullPolicy: Never
      command: [/opt/salt/bin/salt-api]
      env:
        - {name: LANG, value: C.UTF-8}
      ports:
        - {name: api, containerPort: 4507}
      @API_FIELDS@
      volumeMounts:
        - {name: config, mountPath: /etc/salt, readOnly: true}
        - {name: run, mountPath: /var/run/salt}
        - {name: kubernetes-pki, mountPath: /etc/kubernetes/pki, readOnly: true}
  volumes:
    - {name: config, hostPath: {path: /etc/salt, type: Directory}}
    - {name: cache, hostPath: {path: /var/cache/salt, type: Directory}}
    - {name: run, hostPath: {path: /var/run/salt, type: DirectoryOrCreate}}
    - {name: states, hostPath: {path: '@ARCHIVE@/salt', type: Directory}}
    - {name: pillar, hostPath: {path: '@ARCHIVE@/pillar', type: Directory}}
    - {name: metalk8s-config, hostPath: {path: /etc/metalk8s, type: Directory}}
    - {name: kubernetes-pki, hostPath: {path: /etc/kubernetes/pki, type: Directory}}
