---
- name: Read why the server has exited
  ansible.builtin.command: journalctl --unit=acme-manager --since=-2min --output=cat --grep=level=error --lines=1 --quiet
  register: _server_last_error
  changed_when: false
  failed_when: false # the log may have no error
  when: _server_has_exited

- name: Restore the previous files
  acme_manager.deploy.file_snapshot:
    restore: "{{ _server_snapshot.contents }}"
  register: _server_restored_files
  no_log: true

- name: Activate the previous files # noqa: no-handler the play fails before handlers run
  ansible.builtin.systemd:
    name: acme-manager
    state: "{{ 'restarted' if _server_has_exited else 'reloaded' }}"
  register: _server_recovery
  failed_when: false # the next task shows the error
  when: _server_restored_files is changed

- name: Stop after the rollback
  ansible.builtin.fail:
    msg: >-
      {{ _server_last_error.stdout | default(ansible_failed_result.msg, true) }}
      The node has its previous files{{ ', which fail too: ' ~ _server_recovery.msg if _server_recovery.msg is defined else '.' }}
      Correct the variables, and run the playbook again.
