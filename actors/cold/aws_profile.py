"""Settings for S3 from an AWS profile (`~/.aws`), which obstore does not read itself.

As in AWS's own tools, an environment variable takes precedence over the profile.
"""

from __future__ import annotations

import importlib
import os
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from raylite.policies.errors import ParameterError

_AWS_CONFIG_FILES: Final = {
    "AWS_CONFIG_FILE": "~/.aws/config",
    "AWS_SHARED_CREDENTIALS_FILE": "~/.aws/credentials",
}
_PROFILE_ENV_VARS: Final = ("AWS_PROFILE", "AWS_DEFAULT_PROFILE")
_REGION_ENV_VARS: Final = ("AWS_REGION", "AWS_DEFAULT_REGION")
ENDPOINT_ENV_VARS: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_CREDENTIALS_LIFETIME: Final = timedelta(minutes=10)
"""How long obstore may reuse fetched credentials. botocore renews them at least this long before they expire."""


def obstore_options_from_profile() -> dict[str, Any]:
    """Return the arguments for obstore's `from_url` that come from the current AWS profile. Send no request.

    Raises:
        ParameterError: The chosen profile does not exist, or its file is malformed.
    """
    files = [
        os.path.expanduser(os.environ.get(variable, path)) for variable, path in _AWS_CONFIG_FILES.items()
    ]
    if not _is_any_env_var_set(*_PROFILE_ENV_VARS) and not any(map(os.path.isfile, files)):
        return {}
    session = importlib.import_module("botocore.session").get_session()  # the import takes 0.2 s
    try:
        profile = session.get_scoped_config()
        endpoint = None if _is_any_env_var_set(*ENDPOINT_ENV_VARS) else _resolve_s3_endpoint(session, profile)
    except (importlib.import_module("botocore.exceptions").BotoCoreError, ValueError) as error:
        raise ParameterError(
            f"the AWS profile cannot be read: {error}", "Check AWS_PROFILE and the files in ~/.aws."
        ) from error
    options: dict[str, Any] = {}
    if profile.get("region") and not _is_any_env_var_set(*_REGION_ENV_VARS):
        options["region"] = profile["region"]
    if endpoint:
        options["endpoint"] = endpoint
    if profile and not _is_any_env_var_set("AWS_ACCESS_KEY_ID", "AWS_SKIP_SIGNATURE"):
        options["credential_provider"] = lambda: _fetch_credentials(session)
    return options


def _resolve_s3_endpoint(session: Any, profile: dict[str, Any]) -> str | None:
    """Return the endpoint that the profile configures for S3, or None if botocore would use Amazon's."""
    if not profile.keys() & {"endpoint_url", "services"}:
        return None  # a client takes time and memory to create
    botocore, config = importlib.import_module("botocore"), importlib.import_module("botocore.config")

    def resolve(**options: bool) -> str:
        # An unsigned client with the legacy defaults asks no metadata service for credentials or a region.
        offline = config.Config(signature_version=botocore.UNSIGNED, defaults_mode="legacy", **options)
        return str(session.create_client("s3", config=offline).meta.endpoint_url)

    endpoint = resolve()
    return None if endpoint == resolve(ignore_configured_endpoint_urls=True) else endpoint


def _is_any_env_var_set(*variables: str) -> bool:
    return any(os.environ.get(variable) for variable in variables)


def _fetch_credentials(session: Any) -> dict[str, Any]:
    """Fetch the profile's credentials. obstore calls this during a request, so the request's deadline applies."""
    credentials = session.get_credentials()
    if credentials is None:
        raise PermissionError(f"the AWS profile {session.profile or 'default'} has no credentials")
    frozen = credentials.get_frozen_credentials()
    return {
        "access_key_id": frozen.access_key,
        "secret_access_key": frozen.secret_key,
        "token": frozen.token,
        "expires_at": datetime.now(UTC) + _CREDENTIALS_LIFETIME,
    }
