---
# Otherwise the server learns only at the agent's next run that a newly configured service serves the certificates.
- name: Make the ACME Manager agent report
  ansible.builtin.systemd:
    name: acme-manager-client
    state: reloaded
