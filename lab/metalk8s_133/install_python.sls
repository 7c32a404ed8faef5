Install python36:
  metalk8s.saltutil_cmd:
    - name: $(test "$EUID" = 0 || echo sudo) yum install --assumeyes python3
    - ssh: True
    - raw_shell: True
    - roster: kubernetes
    - tgt: {{ node }}
