---
# A node that is not ready may restart at any time, because the restart may be its repair.
- name: Wait until the cluster can spare the node
  acme_manager.deploy.node_info:
    port: "{{ _server_port }}"
    wait_for: "{{ _server_addresses }}"
    wait_for_storage: "{{ _server_is_embedded }}"
    timeout: "{{ server_timeout }}"
  when: _server_current_state.ready and _server_nodes | length > 1 and not ansible_check_mode
