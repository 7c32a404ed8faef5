Expose the control-plane ingress on all masters:
  metalk8s_addons.ingress_exposed:
    - name: ingress-nginx-control-plane-controller
