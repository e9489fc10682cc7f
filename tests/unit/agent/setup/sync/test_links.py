"""The links of a site whose certificate the agent no longer installs."""

from __future__ import annotations

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.files.layout import SITE_LINKS_FOLDER_NAME
from acme_manager.agent.setup.sync.links import plan_site_links
from acme_manager.agent.site_changes.model import SiteComparison


def test_link_of_a_removed_certificate_stays_as_long_as_its_file(tmp_path):
    """A web server doesn't load if a site that is enabled again names a missing file."""
    key = tmp_path / "shop.test.key"
    key.touch()
    link = tmp_path / SITE_LINKS_FOLDER_NAME / "shop.test" / "privkey.pem"
    link.parent.mkdir(parents=True)
    link.symlink_to(key)
    common = CommonSection(certificate_dir=tmp_path)
    no_sites = SiteComparison(sites=(), changes=())

    assert plan_site_links(common, no_sites, {}) == {}
    key.unlink()
    assert plan_site_links(common, no_sites, {}) == {link: None}
