"""Settings for S3 from an AWS profile (`~/.aws`), which obstore does not read itself.

As in AWS's own tools, an environment variable takes precedence over the profile.
"""

from __future__ import annotations

import importlib
import os
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from raylite.policies.errors import ParameterError

_FILES: Final = {"AWS_CONFIG_FILE": "~/.aws/config", "AWS_SHARED_CREDENTIALS_FILE": "~/.aws/credentials"}
_PROFILE_VARIABLES: Final = ("AWS_PROFILE", "AWS_DEFAULT_PROFILE")
_REGION_VARIABLES: Final = ("AWS_REGION", "AWS_DEFAULT_REGION")
ENDPOINT_VARIABLES: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_CREDENTIALS_LIFETIME: Final = timedelta(minutes=10)
"""botocore renews temporary credentials at least this long before they expire."""


def store_options() -> dict[str, Any]:
    """Return the arguments that the current profile adds to obstore's `from_url`. Send no request.

    Raises:
        ParameterError: The chosen profile does not exist, or its file is malformed.
    """
    files = [os.path.expanduser(os.environ.get(variable, path)) for variable, path in _FILES.items()]
    if not _is_set(*_PROFILE_VARIABLES) and not any(map(os.path.isfile, files)):
        return {}
    session = importlib.import_module("botocore.session").get_session()  # the import takes 0.2 s
    try:
        profile = session.get_scoped_config()
    except importlib.import_module("botocore.exceptions").BotoCoreError as error:
        raise ParameterError(
            f"the AWS profile cannot be read: {error}", "Check AWS_PROFILE and the files in ~/.aws."
        ) from error
    options: dict[str, Any] = {}
    if profile.get("region") and not _is_set(*_REGION_VARIABLES):
        options["region"] = profile["region"]
    if profile.get("endpoint_url") and not _is_set(*ENDPOINT_VARIABLES):
        options["endpoint"] = profile["endpoint_url"]
    if profile and not _is_set("AWS_ACCESS_KEY_ID", "AWS_SKIP_SIGNATURE"):
        options["credential_provider"] = lambda: _credentials(session)
    return options


def _is_set(*variables: str) -> bool:
    return any(os.environ.get(variable) for variable in variables)


def _credentials(session: Any) -> dict[str, Any]:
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
