---
- name: Read the state of the nodes # noqa: run-once[task] with the free strategy, each host repeats the task
  acme_manager.deploy.node_info:
    port: "{{ _agent_port }}"
  delegate_to: "{{ item }}"
  loop: "{{ _agent_nodes }}"
  run_once: true
  ignore_unreachable: true
  register: _agent_node_states

- name: Require a server
  ansible.builtin.assert:
    that:
      - _agent_urls | length > 0
      - _agent_has_server or ansible_check_mode
      - _agent_node | length == 0 or _agent_node.item in _agent_nodes
    fail_msg: >-
      No node in the group acme_manager_servers or in acme_manager_nodes is ready. Start the nodes, and use a separate
      play for each cluster. For a server that is not in the inventory, set agent_url.
    quiet: true

- name: Require a lasting way to verify the server
  ansible.builtin.assert:
    that: (agent_url ~ agent_pinned_key) | length > 0 or _agent_node.self_signed | default(true)
    fail_msg: The nodes have their own certificate, whose key may change. Set agent_url to a name in that certificate.
    quiet: true
