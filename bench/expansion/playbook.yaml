# Add unprovisioned lab hosts to the cluster, using only Ansible's built-in modules. This is a baseline for `expand`.
#
# playbook.py generates the inventory:
# - the groups bootstrap, nodes (all new hosts) and control_plane;
# - for each new host: address, roles and images;
# - bootstrap_address: the host that serves the programs and images;
# - config_dir: the local directory with the archives from pack-config.sh;
# - sums: the SHA-256 of each file to download, by path.
- name: Register the Nodes
  hosts: bootstrap
  gather_facts: false
  tasks:
    - name: Apply the Nodes
      ansible.builtin.command: kubectl --kubeconfig=/etc/kubernetes/admin.conf apply -f -
      args:
        stdin: |
          {% for node in groups.nodes %}
          ---
          apiVersion: v1
          kind: Node
          metadata:
            name: {{ node }}
            labels: { {% for role in hostvars[node].roles %}node-role.kubernetes.io/{{ role }}: "", {% endfor %} }
          spec:
            taints:
          {% for role in hostvars[node].roles if role != "node" %}
              - {key: node-role.kubernetes.io/{{ role }}, effect: NoSchedule}
          {% else %}
              []
          {% endfor %}
          {% endfor %}

- name: Prepare all hosts
  hosts: nodes
  gather_facts: false
  # Each host continues as soon as it can.
  strategy: free
  tasks:
    - name: Copy the node's configuration files
      ansible.builtin.unarchive:
        src: "{{ config_dir }}/{{ 'master' if 'master' in roles else 'node' }}.tar"
        dest: /
        owner: root
        group: root
    - name: Substitute the node's name and address
      ansible.builtin.shell: |
        shopt -s nullglob
        sed -i 's/\b{{ bootstrap_address }}\b/{{ address }}/g; s/\bbootstrap\b/{{ inventory_hostname }}/g' \
            /etc/systemd/system/kubelet.service /etc/kubernetes/kubelet.conf /etc/kubernetes/etcd/*.yaml /etc/kubernetes/ready-pods/*
        sed -i '/^registerWithTaints/,/^[a-z]/ { /^registerWithTaints/d; /^[- ]/d }' /etc/kubernetes/kubelet.yaml
        install -d -m 0700 /etc/kubernetes/manifests /var/lib/etcd
        install -d /var/cache/bench/images
      args:
        executable: /bin/bash
    - name: Copy the key generation script
      ansible.builtin.copy:
        src: keys.sh
        dest: /var/cache/bench/keys.sh
        mode: "0755"
    - name: Generate keys and certificate signing requests
      ansible.builtin.shell: /var/cache/bench/keys.sh {{ inventory_hostname }} {{ address }} {{ roles | join(',') }} | base64
      register: requests
    - name: Sign the requests
      ansible.builtin.shell: base64 -d | bash /root/bench/sign.sh | base64
      args:
        stdin: "{{ requests.stdout }}"
      delegate_to: bootstrap
      register: certificates
    - name: Install the certificates
      ansible.builtin.shell: base64 -d | tar -C /etc/kubernetes/pki -xf -
      args:
        stdin: "{{ certificates.stdout }}"
    - name: Download the node's programs
      ansible.builtin.get_url:
        url: http://{{ bootstrap_address }}:8080/node.tar
        dest: /var/cache/bench/node.tar
        checksum: sha256:{{ sums['node.tar'] }}
    - name: Unpack the node's programs
      ansible.builtin.command: >-
        tar --extract --file /var/cache/bench/node.tar --directory / --no-same-owner --preserve-permissions
        --keep-directory-symlink
    - name: Apply the kernel settings
      ansible.builtin.shell: >-
        ldconfig; modprobe --all overlay br_netfilter 2>/dev/null; sysctl --quiet --load /etc/sysctl.d/90-metalk8s.conf
    - name: Start container runtime and API proxy
      ansible.builtin.systemd_service:
        name: "{{ item }}"
        state: started
        enabled: true
        daemon_reload: true
      loop: [containerd, apiserver-proxy]
    - name: Fetch the images
      ansible.builtin.get_url:
        url: http://{{ bootstrap_address }}:8080/images/{{ item }}.tar
        dest: /var/cache/bench/images/{{ item }}.tar
        checksum: sha256:{{ sums['images/' + item + '.tar'] }}
      loop: "{{ images }}"
    - name: Import the images
      ansible.builtin.command: ctr --namespace k8s.io images import /var/cache/bench/images/{{ item }}.tar
      loop: "{{ images }}"
    - name: Remove the archives
      ansible.builtin.file:
        path: /var/cache/bench
        state: absent
    - name: Start the kubelet
      ansible.builtin.systemd_service:
        name: kubelet
        state: started
        enabled: true

- name: Join the control plane, one node after another
  hosts: control_plane
  gather_facts: false
  serial: 1
  vars:
    etcdctl: >-
      etcdctl --endpoints=https://{{ bootstrap_address }}:2379 --cacert=/etc/kubernetes/pki/etcd/ca.crt
      --cert=/etc/kubernetes/pki/etcd/healthcheck-client.crt --key=/etc/kubernetes/pki/etcd/healthcheck-client.key
  tasks:
    - name: Wait for the Node
      ansible.builtin.command: >-
        kubectl --kubeconfig=/etc/kubernetes/admin.conf wait --for=condition=Ready --timeout=120s
        node/{{ inventory_hostname }}
      delegate_to: bootstrap
    - name: Add the learner
      ansible.builtin.command: >-
        {{ etcdctl }} member add {{ inventory_hostname }} --peer-urls=https://{{ address }}:2380 --learner
      delegate_to: bootstrap
      register: added
      # etcd rejects a new member for a few seconds after the previous one.
      until: added is succeeded
      retries: 120
      delay: 1
    - name: Run etcd
      ansible.builtin.shell: |
        sed -i 's|^initial-cluster: .*|initial-cluster: {{ added.stdout | regex_search('ETCD_INITIAL_CLUSTER="(.*)"', '\1') | first }}|' \
            /etc/kubernetes/etcd/etcd.yaml &&
        mv /etc/kubernetes/ready-pods/etcd.yaml /etc/kubernetes/manifests/
    - name: Promote the member
      ansible.builtin.command: "{{ etcdctl }} member promote {{ added.stdout | regex_search('Member +([0-9a-f]+) added', '\\1') | first }}"
      delegate_to: bootstrap
      register: promoted
      until: promoted is succeeded
      retries: 120
      delay: 1
    - name: Run the control plane
      ansible.builtin.shell: mv /etc/kubernetes/ready-pods/* /etc/kubernetes/manifests/
    - name: Wait for the API server
      ansible.builtin.uri:
        url: https://{{ address }}:6443/readyz
        ca_path: /etc/kubernetes/pki/ca.crt
      register: readyz
      until: readyz is succeeded
      retries: 120
      delay: 1

- name: Verify the Nodes
  hosts: bootstrap
  gather_facts: false
  tasks:
    - name: Wait until all Nodes are Ready
      ansible.builtin.command: >-
        kubectl --kubeconfig=/etc/kubernetes/admin.conf wait --for=condition=Ready --timeout=120s
        {{ groups.nodes | map('regex_replace', '^', 'node/') | join(' ') }}
