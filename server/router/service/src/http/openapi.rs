//! OpenAPI document for the router's HTTP API, generated from the request and response types.

use hearth_proto::router;
use utoipa::OpenApi;

use crate::compat::{self, dump, requests, responses};
use crate::json::ErrorResponse;

/// Describes a POST route.
macro_rules! call {
    ($name:ident, $path:literal, $request:ty, $code:tt $answer:ty, $description:literal) => {
        #[utoipa::path(
            post, path = $path, tag = "router", description = $description, request_body = $request,
            responses(
                (status = $code, body = $answer),
                (status = 400, body = ErrorResponse, description = "The request is invalid; the error names \
                                                                    the fix"),
                (status = 404, body = ErrorResponse, description = "The worker or the model is unknown"),
                (status = 413, body = ErrorResponse, description = "The chain or the request is too large"),
                (status = 429, body = ErrorResponse, description = "All workers are full, or the router has \
                                                                    reached a limit"),
                (status = 503, body = ErrorResponse, description = "No worker is available, the router does not \
                                                                    respond, or the node is stopping; retry"),
            )
        )]
        #[allow(dead_code, reason = "the macro `utoipa::path` needs a function")]
        fn $name() {}
    };
}

/// Describes a GET route.
macro_rules! view {
    ($name:ident, $path:literal, [$($wanted:tt)*], $answer:ty as $kind:tt, $description:literal) => {
        #[utoipa::path(
            get, path = $path, tag = "indexer", description = $description, params($($wanted)*),
            responses((status = 200, body = $answer, content_type = $kind))
        )]
        #[allow(dead_code, reason = "the macro `utoipa::path` needs a function")]
        fn $name() {}
    };
}

call!(
    lookup,
    "/v1/lookup",
    router::LookupPrefixRequest,
    200 router::LookupPrefixResponse,
    "Returns how many blocks of a chain each worker and each node holds."
);
call!(
    place,
    "/v1/place",
    router::PlacePromptRequest,
    200 router::PlacePromptResponse,
    "Selects the worker for a request, and returns what the worker loads and computes."
);
call!(
    complete,
    "/v1/complete",
    router::ReportCompletionRequest,
    200 router::ReportCompletionResponse,
    "Reports that a request, or its prefill, is complete."
);
call!(
    hint,
    "/v1/hint",
    router::HintPromptRequest,
    200 router::HintPromptResponse,
    "Retains, demotes or prefetches the stored blocks of a prompt."
);
call!(
    report,
    "/v1/report",
    router::ReportMeasurementsRequest,
    200 router::ReportMeasurementsResponse,
    "Reports the measurements and the load of a worker."
);
call!(
    explain,
    "/v1/explain",
    router::ExplainMissRequest,
    200 router::ExplainMissResponse,
    "Returns why blocks of a chain are missing."
);
call!(
    register,
    "/register",
    requests::RegisterRequest,
    201 responses::RegisterResponse,
    "Registers an engine. The router then follows its KV events."
);
call!(
    unregister,
    "/unregister",
    requests::UnregisterRequest,
    200 responses::UnregisterResponse,
    "Unregisters engines."
);
call!(
    query,
    "/query",
    requests::QueryRequest,
    200 responses::InstanceMatches,
    "Returns how many tokens of a prompt each instance holds."
);
call!(
    query_by_hash,
    "/query_by_hash",
    requests::QueryRequest,
    200 responses::InstanceMatches,
    "Returns how many tokens of a prompt each instance holds. The prompt is given by the hashes of its \
     blocks."
);
view!(
    workers,
    "/workers",
    [compat::WorkerFilter],
    Vec<responses::InstanceView> as "application/json",
    "Returns the registered engines."
);
view!(
    dump,
    "/dump",
    [dump::DumpFilter],
    dump::WorkerBlocks as "application/x-ndjson",
    "Returns all blocks of all workers, with one line for each worker."
);
view!(health, "/health", [], String as "text/plain", "Returns 200 if this process is running.");
view!(metrics, "/metrics", [], String as "text/plain", "Returns the metrics of the node in the Prometheus \
                                                        format.");

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Hearth router",
        description = "Selects workers for inference requests by the KV-cache blocks that they hold and \
                       their load."
    ),
    paths(
        lookup,
        place,
        complete,
        hint,
        report,
        explain,
        register,
        unregister,
        query,
        query_by_hash,
        workers,
        dump,
        health,
        metrics
    )
)]
struct Description;

/// Returns the OpenAPI 3.1 document.
pub fn openapi_document() -> utoipa::openapi::OpenApi {
    Description::openapi()
}
