"""The JSON envelope of every response of Cloudflare's API, and the status and code of each error.

- 200: The request succeeded.
- 400: The request was rejected, and nothing was applied.
- 401, 403: Access was denied.
- 404: The resource does not exist.
- 408, 413: The body was too slow or too large.
- 424: The write's outcome is unknown, or its response was lost. Clients automatically retry 408, 409, 429 and
5xx, and must not retry this.
- 429, 503: The request did not run, and can be retried.
- 500: Data is corrupt.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Generic, Literal, TypeVar

from fastapi.exceptions import RequestValidationError
from pydantic import BaseModel
from starlette.exceptions import HTTPException
from starlette.responses import Response

from raylite.gateway.http.error_text import InvalidQueryRequest, error_details, error_text
from raylite.gateway.http.reading import RejectedRequest
from raylite.gateway.http.results import JsonResponse
from raylite.protocol.errors import (
    DatabaseExists,
    DatabaseNotFound,
    Error,
    Invalid,
    InvalidName,
    Overloaded,
    Unauthorized,
    Unavailable,
)

ResultT = TypeVar("ResultT")

CODE_GENERIC_FAILURE: Final = 7500
CODE_NOT_FOUND: Final = 7404
CODE_DATABASE_EXISTS: Final = 7502
CODE_INVALID_REQUEST: Final = 7400
CODE_ACCESS_DENIED: Final = 10000
CODE_NO_SUCH_ENDPOINT: Final = 7003
OUTCOME_UNKNOWN_HTTP_STATUS: Final = 424

_RETRY_AFTER_HEADER: Final = {"retry-after": "1"}
_HEADERS_BY_STATUS: Final = {
    401: {"www-authenticate": "Bearer"},
    429: _RETRY_AFTER_HEADER,
    503: _RETRY_AFTER_HEADER,
}
_API_ERROR_CODE_BY_HTTP_STATUS: Final = {
    401: CODE_ACCESS_DENIED,
    403: CODE_ACCESS_DENIED,
    404: CODE_NOT_FOUND,
    405: CODE_NO_SUCH_ENDPOINT,
}


class Message(BaseModel):
    """An error or informational message, with its Cloudflare API code."""

    code: int
    message: str


class Answered(BaseModel, Generic[ResultT]):
    """The response to a successful request."""

    success: Literal[True]
    result: ResultT
    errors: list[Message]
    messages: list[Message]


class Failed(BaseModel):
    """The response to a failed request. `errors` contains the reason."""

    success: Literal[False]
    result: None
    errors: list[Message]
    messages: list[Message]


def success_response(
    result: object, headers: Mapping[str, str] | None = None, **extra_fields: object
) -> Response:
    """Return a response with status 200 whose JSON body wraps `result` in Cloudflare's API envelope."""
    content: dict[str, object] = {
        "success": True,
        "result": result,
        "errors": [],
        "messages": [],
        **extra_fields,
    }
    return JsonResponse(content, 200, headers)


def error_response(error: Exception, headers: Mapping[str, str] | None = None) -> Response:
    """Return the error response for one of `ERRORS_WITH_HTTP_RESPONSE`. Any other error is raised again."""
    status, code, text = error_status_code_and_message(error)
    message = {"code": code, "message": replace_unicode_surrogates(text)}
    content: dict[str, object] = {"success": False, "result": None, "errors": [message], "messages": []}
    if isinstance(error, Error):
        content["raylite"] = error_details(error)
    return JsonResponse(content, status, {**_HEADERS_BY_STATUS.get(status, {}), **(headers or {})})


def replace_unicode_surrogates(text: str) -> str:
    """Replace each Unicode surrogate with "?", because UTF-8 cannot encode it.

    An error message can contain surrogates if it quotes the request.
    """
    return text.encode(errors="replace").decode()


ERRORS_WITH_HTTP_RESPONSE: Final = (
    RejectedRequest,
    InvalidQueryRequest,
    RequestValidationError,
    HTTPException,
    Error,
)
"""The exception types that are turned into an HTTP error response. Any other exception is raised again."""


def error_status_code_and_message(error: Exception) -> tuple[int, int, str]:
    """Return the HTTP status, the Cloudflare API code and the message for an error."""
    match error:
        case RejectedRequest():
            return (
                error.http_status,
                error.api_error_code
                or _API_ERROR_CODE_BY_HTTP_STATUS.get(error.http_status, CODE_INVALID_REQUEST),
                error.error_message,
            )
        case InvalidQueryRequest():
            return 400, CODE_GENERIC_FAILURE, str(error)
        case RequestValidationError():
            return (
                400,
                CODE_INVALID_REQUEST,
                f"invalid request: {_format_validation_errors(error)}. Nothing was run.",
            )
        case HTTPException():
            return (
                error.status_code,
                _API_ERROR_CODE_BY_HTTP_STATUS.get(error.status_code, CODE_INVALID_REQUEST),
                error.detail,
            )
        case Error():
            return *_http_status_and_api_error_code(error), error_text(error)
        case _:
            raise error


def _http_status_and_api_error_code(error: Error) -> tuple[int, int]:
    if error.may_have_applied:
        return OUTCOME_UNKNOWN_HTTP_STATUS, CODE_GENERIC_FAILURE
    match error:
        case DatabaseNotFound() | InvalidName():
            return 404, CODE_NOT_FOUND
        case DatabaseExists():
            return 400, CODE_DATABASE_EXISTS
        case Invalid():
            return 400, CODE_GENERIC_FAILURE
        case Unauthorized():
            return 403, CODE_ACCESS_DENIED
        case Overloaded():
            return 429, CODE_GENERIC_FAILURE
        case Unavailable():
            return 503, CODE_GENERIC_FAILURE
        case _:
            return 500, CODE_GENERIC_FAILURE


def _format_validation_errors(error: RequestValidationError) -> str:
    problems = [f"{'.'.join(map(str, one['loc']))}: {one['msg']}" for one in error.errors()]
    return "; ".join(problems[:5])
