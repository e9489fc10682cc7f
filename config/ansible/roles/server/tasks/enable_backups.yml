---
- name: Create the directory for the backup settings
  ansible.builtin.file:
    path: "{{ _server_backup_file | dirname }}"
    state: directory
    mode: "0755"

- name: Save the backup settings for a rollback
  acme_manager.deploy.file_snapshot:
    save: ["{{ _server_backup_file }}"]
  register: _server_backup_snapshot

- name: Write the public key for backups
  ansible.builtin.copy:
    content: |
      [Service]
      Environment="RECIPIENT={{ server_backup_recipient.split()[:2] | join(' ') }}"
    dest: "{{ _server_backup_file }}"
    mode: "0644"
  register: _server_backup_key

- name: Test a new key
  when:
    - _server_backup_key is changed and not ansible_check_mode
    - _server_state.running or _server_is_last_batch
  block:
    - name: Make a backup
      ansible.builtin.systemd:
        name: acme-manager-backup
        state: restarted
        daemon_reload: true
      async: "{{ server_timeout }}"
      poll: 2
  rescue:
    - name: Read why the backup has failed
      ansible.builtin.command: journalctl _SYSTEMD_UNIT=acme-manager-backup.service --output=cat --lines=1 --quiet
      register: _server_backup_error
      changed_when: false

    - name: Restore the previous key
      acme_manager.deploy.file_snapshot:
        restore: "{{ _server_backup_snapshot.contents }}"

    - name: Remove a first key
      ansible.builtin.file:
        path: "{{ _server_backup_file }}"
        state: absent
      when: _server_backup_snapshot.contents | length == 0

    - name: Load the previous backup settings
      ansible.builtin.systemd:
        daemon_reload: true

    - name: Report the failed backup
      ansible.builtin.fail:
        msg: >-
          The backup for server_backup_recipient has failed, so the node keeps its previous backup settings:
          {{ _server_backup_error.stdout }}

- name: Start the backup timer
  ansible.builtin.systemd:
    name: acme-manager-backup.timer
    state: started
    enabled: true
    daemon_reload: "{{ _server_backup_key is changed }}"
  when: not (ansible_check_mode and packages_plan is changed)
