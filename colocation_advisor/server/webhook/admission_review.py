"""The AdmissionReview v1 wire format, limited to the fields that the webhook uses."""

from typing import Annotated, Any

import msgspec
from msgspec import Meta

API_VERSION = "admission.k8s.io/v1"
KIND = "AdmissionReview"


#: A request's UID, which becomes the decision ID. The API server's UIDs have 36 characters.
Uid = Annotated[str, Meta(min_length=1, max_length=128)]


class GroupVersionKind(msgspec.Struct, frozen=True, gc=False):
    """The type of the reviewed object. The core API group is the empty string."""

    kind: str
    version: str = ""
    group: str = ""


class UserInfo(msgspec.Struct, frozen=True, gc=False):
    """The user or controller that sent the reviewed request."""

    username: str = ""


class AdmissionRequest(msgspec.Struct, frozen=True, rename="camel"):
    """An admission request. Its `object` is null for a DELETE."""

    uid: Uid
    kind: GroupVersionKind
    operation: str = ""
    namespace: Annotated[str, Meta(max_length=253)] = ""
    name: str = ""
    sub_resource: str = ""
    dry_run: bool | None = None
    user_info: UserInfo | None = None
    object: msgspec.Raw = msgspec.field(default_factory=lambda: msgspec.Raw(b"null"))

    @property
    def creates_pod(self) -> bool:
        """Whether the request creates a pod, and not a subresource such as a binding or an eviction."""
        return (
            self.operation == "CREATE" and self.kind.kind == "Pod" and not self.kind.group and not self.sub_resource
        )


class AdmissionReview(msgspec.Struct, frozen=True, rename="camel"):
    """The body that the API server posts to the webhook."""

    api_version: str
    kind: str
    request: AdmissionRequest


class AdmissionResponse(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """The response to an admission request. The JSON patch is encoded in base64."""

    uid: str = msgspec.field()
    allowed: bool = msgspec.field()
    patch_type: str = ""
    patch: bytes = b""
    warnings: tuple[str, ...] = ()


class AdmissionReviewResponse(msgspec.Struct, frozen=True, rename="camel"):
    """The body that the webhook returns."""

    response: AdmissionResponse
    api_version: str = API_VERSION
    kind: str = KIND


class _UidOnly(msgspec.Struct):
    uid: Uid


class _MinimalReview(msgspec.Struct, rename="camel"):
    api_version: str
    kind: str
    request: _UidOnly


class InvalidReview(ValueError):
    """The body is not an AdmissionReview v1 with a UID. `cause` is the label for the rejection metric."""

    def __init__(self, message: str, cause: str = "not_a_review") -> None:
        super().__init__(message)
        self.cause = cause


_review_decoder = msgspec.json.Decoder(AdmissionReview)
_minimal_decoder = msgspec.json.Decoder(_MinimalReview)
_encoder = msgspec.json.Encoder()


def decode_review(body: bytes) -> AdmissionReview:
    """Decode a request body.

    Raises:
        msgspec.MsgspecError: If the body does not match the schema.
        InvalidReview: If the body has another kind or API version.
    """
    review = _review_decoder.decode(body)
    if review.api_version != API_VERSION or review.kind != KIND:
        raise InvalidReview(f"expected {KIND} {API_VERSION}, got {review.kind} {review.api_version}")
    return review


def extract_uid(body: bytes) -> str:
    """Return the UID of a review that cannot be decoded in full.

    Raises:
        InvalidReview: If the body is not an AdmissionReview v1 with a UID.
    """
    try:
        review = _minimal_decoder.decode(body)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise InvalidReview(f"not an {KIND}: {error}", _rejection_cause(body, error)) from None
    if review.api_version != API_VERSION or review.kind != KIND:
        raise InvalidReview(f"expected {KIND} {API_VERSION}, got {review.kind} {review.api_version}")
    return review.request.uid


def _rejection_cause(body: bytes, error: Exception) -> str:
    if not body:  # The client may also have disconnected.
        return "empty"
    try:
        body.decode()
    except UnicodeDecodeError:
        return "not_utf8"
    is_json = isinstance(error, (msgspec.ValidationError, RecursionError))
    return "not_a_review" if is_json else "not_json"


def encode_allowed(uid: str, patch: bytes = b"", warnings: tuple[str, ...] = ()) -> bytes:
    """Encode a response that admits the object, with any JSON patch and warnings for its creator."""
    patch_type = "JSONPatch" if patch else ""
    return _encoder.encode(AdmissionReviewResponse(AdmissionResponse(uid, True, patch_type, patch, warnings)))


def encode_patch(operations: Any) -> bytes:
    """Encode JSON Patch operations. An empty list gives empty bytes."""
    return _encoder.encode(operations) if operations else b""
