"""The install command with `-target`: enrolls this host, and installs a certificate for a target of the catalogue.

All questions and checks come before the enrollment token is consumed, and before anything changes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from msgspec.structs import replace

from acme_manager.agent.cli.setup_dialogue import confirm
from acme_manager.agent.cli.setup_session import (
    EXIT_NOT_SERVED,
    NO_SERVICE_NOTICE,
    RETRY_COMMAND,
    SetupSession,
    describe_renewal,
    install_certificate_files,
)
from acme_manager.agent.setup.agent_files import HostSetupMetadata, record_changes_for_undo
from acme_manager.agent.setup.agent_service import is_agent_service_enabled, start_agent_service
from acme_manager.agent.setup.targets.dialogue import TargetDialogue
from acme_manager.agent.setup.targets.local import plan_local_target
from acme_manager.agent.setup.targets.model import TargetPlan, TargetRequest
from acme_manager.agent.setup.targets.remote.plan import plan_destination
from acme_manager.agent.setup.transaction.interruption import defer_interruption
from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.domain.targets.model import Target, TargetGroup

_PLANNERS: Mapping[TargetGroup, Callable[[TargetRequest], TargetPlan]] = {
    TargetGroup.LOCAL: plan_local_target,
    TargetGroup.REMOTE: plan_destination,
}


def set_up_target(session: SetupSession, target: Target, prompter: SettingPrompter) -> int:
    """Run or retry the install command for a target, and return the exit code. Raises AcmeManagerError."""
    host = session.host
    places = host.places
    enrollment = session.setup.enrollment
    name = enrollment.names[0]
    dialogue = TargetDialogue(
        target=target, prompter=prompter, flag_values=session.flags.answers, earlier_values=session.setup.answers
    )
    with session.reporting_errors():
        _require_supported_key_type(target, enrollment.key_type)
        entry = host.choose_entry(enrollment)
        request = TargetRequest(target=target, dialogue=dialogue, host=host, enrollment=enrollment, entry=entry)
        plan = _PLANNERS[target.group](request)
        config = places.render_config_with_certificate({"install": entry.identity}, {})
        print("", *plan.summary, sep="\n", flush=True)
        if session.flags.dry_run:
            print("\nNothing was changed, and no enrollment token was used.")
            return 0
        if not confirm(prompter, f"Install the certificate for {name} as described?", assume_yes=session.flags.yes):
            print("Nothing was changed. You can run the same command again.")
            return 1
    record = HostSetupMetadata(
        name=name,
        web_server="",
        own=[str(path.absolute()) for path in (places.config, places.token, places.defaults, *plan.own_files)],
        edited=(),
        uses=(),
        was_enabled=is_agent_service_enabled(places),
    )
    with defer_interruption() as interruption, record_changes_for_undo(places.undo_records, record):
        session.enroll()
        replace(session.setup, target=target.id, answers=dialogue.retry_values).save(places)
        try:
            outcome = install_certificate_files(host, entry, config)
            interruption.check()
            with _restoring_on_error([places.config, *plan.own_files]):
                result = plan.apply(interruption)
            start_agent_service(places)
        except (AcmeManagerError, OSError) as error:
            raise Conflict(f"{error}\nTo try again, run `{RETRY_COMMAND}`.") from None
    if not places.has_systemd_service:
        print(f"\n{NO_SERVICE_NOTICE}")
    renewal = describe_renewal(outcome, entry.identity, places)
    print(f"\nThe certificate for {name} is installed{renewal}.", *result.lines, sep="\n")
    if not result.is_complete:
        print(f"To finish the setup, run `{RETRY_COMMAND}`. To change an answer, add its flag.")
        return EXIT_NOT_SERVED
    places.unfinished_setup.unlink()
    return 0


def _require_supported_key_type(target: Target, key_type: str) -> None:
    if key_type and not target.accepts_key_type(key_type):
        raise Conflict(
            f"{target.name} does not support this certificate's {key_type} key, so nothing was changed. Change the "
            f"certificate's key type to {target.key_types[0]}, and run the command again"
        )


@contextmanager
def _restoring_on_error(paths: Sequence[Path]) -> Iterator[None]:
    contents = {path: path.read_bytes() for path in paths if path.exists()}
    try:
        yield
    except BaseException:
        for path in paths:
            if path in contents:
                write_config_file_atomically(path, contents[path])
            else:
                path.unlink(missing_ok=True)
        raise
