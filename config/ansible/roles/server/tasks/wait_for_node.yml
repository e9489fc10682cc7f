---
- name: Wait until the node has joined the cluster
  acme_manager.deploy.node_info:
    port: "{{ _server_port }}"
    wait_for: ["{{ _server_address }}"]
    timeout: "{{ server_timeout }}"
  when: not ansible_check_mode
