{#- The thin of Salt 3002 does not run on the hosts' Python. MetalK8s installs the package python3 here. The lab takes
    the interpreter, without any library, from the archive of the minion. #}
Install python36:
  metalk8s.saltutil_cmd:
    - name: >-
        test -e /usr/local/bin/python3 || {
        sudo mkdir -p /usr/local/lib/python36
        && curl --fail --silent --show-error --noproxy "*" {{ pillar.metalk8s.cluster.artifacts.url }}/salt-minion.tar
        | sudo tar -x -C /usr/local/lib/python36 --strip-components=2 --exclude=site-packages opt/salt/bin/python3.6 opt/salt/lib
        && sudo ln -s /usr/local/lib/python36/bin/python3.6 /usr/local/bin/python3; }
    - ssh: True
    - raw_shell: True
    - roster: kubernetes
    - tgt: {{ node }}
    - require_in: [{salt: Set grains ssh}]
