---
_packages_files: >-
  {{ query('ansible.builtin.fileglob', acme_manager_release_dir | expanduser ~ '/acme-manager-*')
     if acme_manager_release_dir is defined else [] }}
_packages_versions: >-
  {{ [acme_manager_version] if acme_manager_version is defined else
     _packages_files | map('regex_findall', '/' ~ packages_names[0] ~ '[_-]([0-9][^_/-]*)[^/]*[.](?:deb|rpm)$')
     | flatten | unique }}
