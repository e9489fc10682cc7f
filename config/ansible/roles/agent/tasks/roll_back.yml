---
- name: Restore the previous files
  acme_manager.deploy.file_snapshot:
    restore: "{{ _agent_snapshot.contents }}"
  no_log: true

- name: Restart the agent with the previous files
  ansible.builtin.systemd:
    name: acme-manager-client
    state: restarted

- name: Undo the change of the token
  ansible.builtin.import_tasks: restore_rights.yml

- name: Stop after the rollback
  ansible.builtin.fail:
    msg: "The agent can't connect with the new settings, and has its previous files again. {{ ansible_failed_result.msg }}"
