---
- name: Look for backups that the role has scheduled
  ansible.builtin.stat:
    path: "{{ _server_backup_file }}"
  register: _server_backup_settings

- name: End the backup job
  when: _server_backup_settings.stat.exists
  block:
    - name: Stop the backup timer
      ansible.builtin.systemd:
        name: acme-manager-backup.timer
        state: stopped
        enabled: false

    - name: Remove the public key for backups
      ansible.builtin.file:
        path: "{{ _server_backup_file }}"
        state: absent

    - name: Unload the public key
      ansible.builtin.systemd:
        daemon_reload: true
