apiVersion: metalk8s.scality.com/v1alpha3
kind: BootstrapConfiguration
networks:
  controlPlane:
    cidr:
      - '@NETWORK@'
  workloadPlane:
    cidr:
      - '@WORKLOAD_NETWORK@'
  pods: '@PODS@'
  services: '@SERVICES@'
ca:
  minion: bootstrap
archives:
  - @ARCHIVE@
