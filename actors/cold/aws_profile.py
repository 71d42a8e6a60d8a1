"""Settings for S3 from an AWS profile (`~/.aws`), which obstore does not read itself.

As in AWS's own tools, an environment variable takes precedence over the default profile. A profile that a location
names takes precedence over the variables, because those apply to all locations.
"""

from __future__ import annotations

import importlib
import os
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from raylite.protocol.errors import ParameterError

_AWS_CONFIG_FILES: Final = {
    "AWS_CONFIG_FILE": "~/.aws/config",
    "AWS_SHARED_CREDENTIALS_FILE": "~/.aws/credentials",
}
_PROFILE_ENV_VARS: Final = ("AWS_PROFILE", "AWS_DEFAULT_PROFILE")
_REGION_ENV_VARS: Final = ("AWS_REGION", "AWS_DEFAULT_REGION")
ENDPOINT_ENV_VARS: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_CREDENTIALS_LIFETIME: Final = timedelta(minutes=1)
"""How long obstore may reuse fetched credentials. botocore renews them well before they expire."""


def obstore_options_from_profile(name: str | None = None) -> dict[str, Any]:
    """Return the arguments for an obstore client that come from an AWS profile. Send no request.

    Args:
        name: The profile that a location names, or None for the one that the environment chooses.

    Raises:
        ParameterError: The chosen profile does not exist, or its file is malformed.
    """

    def is_overridden_by(*variables: str) -> bool:
        return not name and _is_any_env_var_set(*variables)

    versions = _file_versions()
    if not (name or versions or _is_any_env_var_set(*_PROFILE_ENV_VARS)):
        return {}
    session = _new_session(name)
    try:
        profile = session.get_scoped_config()
        endpoint = None if is_overridden_by(*ENDPOINT_ENV_VARS) else _resolve_s3_endpoint(session, profile)
    except (importlib.import_module("botocore.exceptions").BotoCoreError, ValueError) as error:
        raise ParameterError(
            f"the AWS profile cannot be read: {error}",
            f"Check {'the profile in the URL' if name else 'AWS_PROFILE'} and the files in ~/.aws.",
        ) from error
    options: dict[str, Any] = {"skip_signature": False} if name else {}
    if profile.get("region") and not is_overridden_by(*_REGION_ENV_VARS):
        options["region"] = profile["region"]
    if endpoint:
        options["endpoint"] = endpoint
    if name or (profile and not is_overridden_by("AWS_ACCESS_KEY_ID", "AWS_SKIP_SIGNATURE")):
        options["credential_provider"] = _ProfileCredentials(name, session, versions)
    return options


def _new_session(name: str | None) -> Any:
    return importlib.import_module("botocore.session").Session(profile=name)  # the import takes 0.2 s


def _file_versions() -> list[tuple[int, int, int]]:
    """Return a value for each of the profile's files that exists, which changes when the file does."""
    versions: list[tuple[int, int, int]] = []
    for variable, path in _AWS_CONFIG_FILES.items():
        with suppress(OSError):
            found = os.stat(os.path.expanduser(os.environ.get(variable, path)))
            versions.append((found.st_ino, found.st_mtime_ns, found.st_size))
    return versions


def _resolve_s3_endpoint(session: Any, profile: dict[str, Any]) -> str | None:
    """Return the endpoint that the profile itself configures for S3, or None."""
    if session.get_config_variable("ignore_configured_endpoint_urls"):
        return None
    provider = importlib.import_module("botocore.configprovider").ConfiguredEndpointProvider
    endpoint: str | None = provider(session.full_config, profile, "s3", environ={}).provide()
    if endpoint and not endpoint.startswith(("http://", "https://")):
        raise ValueError(f"{endpoint!r} is not a valid endpoint")
    return endpoint


def _is_any_env_var_set(*variables: str) -> bool:
    return any(os.environ.get(variable) for variable in variables)


class _ProfileCredentials:
    """Supplies a profile's credentials. obstore calls it during a request, so the request's deadline applies.

    A botocore session reads its files only once, so it is replaced when they change.
    """

    def __init__(self, name: str | None, session: Any, file_versions: list[tuple[int, int, int]]) -> None:
        self._name = name
        self._session = session
        self._file_versions = file_versions

    def __call__(self) -> dict[str, Any]:
        if (versions := _file_versions()) != self._file_versions:
            self._session = _new_session(self._name)
            self._file_versions = versions
        credentials = self._session.get_credentials()
        if credentials is None:
            raise PermissionError(f"the AWS profile {self._session.profile or 'default'} has no credentials")
        frozen = credentials.get_frozen_credentials()
        return {
            "access_key_id": frozen.access_key,
            "secret_access_key": frozen.secret_key,
            "token": frozen.token,
            "expires_at": datetime.now(UTC) + _CREDENTIALS_LIFETIME,
        }
