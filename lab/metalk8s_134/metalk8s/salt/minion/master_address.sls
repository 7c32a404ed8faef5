{#- MetalK8s's highstate configures the minion again, so it does not render while the master is unready. #}
Read the address of the master:
  test.nop:
    - name: {{ pillar.metalk8s.endpoints["salt-master"][0].ip | json }}
