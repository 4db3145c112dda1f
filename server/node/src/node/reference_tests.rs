//! Checks that the pages of `docs/reference` about `hearthd` agree with the code. `make docs` writes these pages.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::path::Path;

use hearth_cluster::{CommandError, ProposeError, UnreachableVoters};
use hearth_daemon::settings::RELOADED;
use hearth_proto::frame::BlockStatus;
use hearth_proto::v1::RefusalReason;
use hearth_proto::{Classified, ErrorKind, GroupId};
use hearth_router_service::openapi_document;
use hearth_service_common::grpc::status::status_of;
use hearth_tls::CertificateRole;
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use serde_json::Value;

use crate::callers::{CALLS, has_access};
use crate::config::Config;

/// The kinds of errors, with their names in the page and what the caller does.
const ERROR_KINDS: [(ErrorKind, &str, &str); 4] = [
    (ErrorKind::Retry, "retry", "Repeat the same request before the deadline. Every request is idempotent."),
    (ErrorKind::Reroute, "reroute", "Look up the location again, or send the request to another node."),
    (
        ErrorKind::FixRequest,
        "fix the request",
        "Correct the request, or the state that the message names. Repeating it immediately does not help.",
    ),
    (
        ErrorKind::Stop,
        "stop",
        "Stop using this node, and notify the operator. The log of the node has the cause.",
    ),
];

#[test]
fn configuration_page_is_current() {
    let mut command = Config::command().disable_help_flag(true).disable_version_flag(true);
    command.build();
    let rows = command.get_arguments().filter(|arg| !arg.is_hide_set()).map(setting_row);
    let settings = table(["Flag", "Environment variable", "Default", "Meaning"], rows);
    check_page(
        "configuration.md",
        &format!(
            "# Configuration\n\nSettings of `hearthd`. Flags take precedence over environment variables, the file \
             of `--config` and the defaults, in this order. The keys of the file are the names of the flags, with \
             underscores: `data_dir = \"/data\"`. [Values and files](values.md) has the forms of sizes, durations, lists and paths. \
             Unknown flags and keys are refused. A variable with the prefix `HEARTH_` that no part of Hearth reads \
             causes a warning at the start.\n\n\
             {settings}"
        ),
    );
}

/// Returns the flag, the environment variable, the default and the meaning of a setting.
fn setting_row(arg: &clap::Arg) -> [String; 4] {
    let mut flag = format!("--{}", arg.get_long().expect("every setting has a long flag"));
    let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
    // The help describes the defaults that are no constants.
    let (meaning, mut default) = help.split_once("Default: ").unwrap_or((help.as_str(), ""));
    if arg.get_num_args().is_some_and(|count| count.takes_values()) {
        flag = format!("{flag} {}", arg.get_value_names().expect("every value has a name")[0]);
        if let [value] = arg.get_default_values()
            && !arg.is_hide_default_value_set()
        {
            default = value.to_str().expect("a printable default");
        }
    }
    let mut meaning = prose(meaning);
    if arg.get_help_heading() == Some(RELOADED) {
        meaning.push_str(". A change in the file applies without a restart");
    }
    let variable = arg.get_env().and_then(OsStr::to_str).unwrap_or_default();
    [code(&flag), code(variable), prose(default), meaning]
}

/// Returns all calls in the `.proto` files of a folder.
fn grpc_calls(folder: &Path, calls: &mut BTreeSet<String>) {
    for entry in std::fs::read_dir(folder).expect("the folder of the protocol") {
        let path = entry.expect("a readable folder").path();
        if path.is_dir() {
            grpc_calls(&path, calls);
            continue;
        }
        let text = std::fs::read_to_string(&path).expect("a readable file");
        let (mut package, mut service) = ("", "");
        for line in text.lines().map(str::trim) {
            let mut words = line.split([' ', ';', '(']);
            match words.next() {
                Some("package") => package = words.next().expect("a name"),
                Some("service") => service = words.next().expect("a name"),
                Some("rpc") => {
                    let method = words.next().expect("a name");
                    calls.insert(format!("/{package}.{service}/{method}"));
                }
                _ => {}
            }
        }
    }
}

#[test]
fn every_call_has_a_rule() {
    let mut calls = BTreeSet::new();
    let crate_folder = std::env::var("CARGO_MANIFEST_DIR").expect("cargo runs the test");
    grpc_calls(&Path::new(&crate_folder).join("../../proto/proto"), &mut calls);
    assert!(calls.len() > 40, "{calls:?}");
    calls.extend(openapi_document().paths.paths.keys().cloned());
    // The routes that are not part of the API. A route elsewhere is refused until it has a rule.
    for source in [
        include_str!("../http/mod.rs"),
        include_str!("../http/console/mod.rs"),
        include_str!("../../../router/service/src/http/mod.rs"),
    ] {
        let routes = source.split(".route(").skip(1);
        calls.extend(routes.map(|route| route.split('"').nth(1).expect("a path").to_owned()));
    }
    let ruled: BTreeSet<String> = CALLS.iter().map(|(call, _)| (*call).to_owned()).collect();
    assert_eq!(calls, ruled, "calls without a rule, or rules without a call");
    assert_eq!(ruled.len(), CALLS.len(), "each call has one rule");
}

#[test]
fn permissions_page_is_current() {
    let roles = [
        CertificateRole::Node,
        CertificateRole::Operator,
        CertificateRole::Router,
        CertificateRole::TenantRouter("team-a".into()),
        CertificateRole::Reader,
        CertificateRole::Tenant("team-a".into()),
    ];
    let rows = CALLS.iter().map(|(call, group)| {
        let access = |role| if has_access(role, *group) { "yes" } else { "" }.to_owned();
        let [node, operator, router, tenant_router, reader, tenant] =
            roles.each_ref().map(|role| access(Some(role)));
        [code(call), node, operator, router, tenant_router, reader, tenant, access(None)]
    });
    let calls = table(
        ["Call", "node", "operator", "router", "router/NAME", "reader", "namespace/NAME", "none"],
        rows,
    );
    check_page(
        "permissions.md",
        &format!(
            "# Permissions\n\nWhat the owner of a certificate may call, by the role in its URI (`hearth://node`, \
             `hearth://operator`, `hearth://router`, `hearth://router/NAME`, `hearth://reader`, `hearth://namespace/NAME`). \
             `none` is a client without a certificate, or \
             with one that names no role. [Security](../operations/security.md) explains how to issue certificates. Blocks over \
             the data port follow the rule of `/hearth.v1.Directory/LookupBlocks`.\n\n\
             A call works in the namespace of its certificate, or else in the default one. Only nodes, operators and readers may \
             name another one, in the header `hearth-namespace`.\n\n{calls}"
        ),
    );
}

/// Collects the kinds and descriptions of metrics, by name.
#[derive(Default)]
struct DescribedMetrics(RefCell<BTreeMap<String, (&'static str, String)>>);

impl DescribedMetrics {
    fn add(&self, kind: &'static str, name: &KeyName, description: &str) {
        self.0.borrow_mut().insert(name.as_str().to_owned(), (kind, prose(description)));
    }
}

impl Recorder for DescribedMetrics {
    fn describe_counter(&self, name: KeyName, _: Option<Unit>, description: SharedString) {
        self.add("counter", &name, &description);
    }

    fn describe_gauge(&self, name: KeyName, _: Option<Unit>, description: SharedString) {
        self.add("gauge", &name, &description);
    }

    fn describe_histogram(&self, name: KeyName, _: Option<Unit>, description: SharedString) {
        self.add("histogram", &name, &description);
    }

    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        Counter::noop()
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

#[test]
fn findings_page_is_current() {
    let rows = crate::findings::KINDS.iter().map(|kind| {
        let scope = format!("{:?}", kind.scope).to_lowercase();
        [
            code(kind.code),
            kind.level().to_owned(),
            scope,
            code(kind.check),
            kind.title.to_owned(),
            kind.fix.to_owned(),
        ]
    });
    let findings = table(["Code", "Level", "Scope", "Check", "Meaning", "Fix"], rows);
    check_page(
        "findings.md",
        &format!(
            "# Findings\n\nA finding is a problem with a code, the facts and the fix. `hearth doctor`, `hearth status` and the \
             console show the same findings, and the alerts read them from the metric `hearth_finding`.\n\n\
             Each node reports the findings of the scope `node` about itself. The directory nodes report those of the scope \
             `cluster`. Only a program that calls the nodes can observe those of the scope `caller`, so they have no \
             metric.\n\n{findings}"
        ),
    );
}

#[test]
fn every_finding_in_an_alert_exists() {
    let alerts =
        std::fs::read_to_string("../../deploy/alerts.yml").expect("the alerts are in the repository");
    for selector in alerts.split("hearth_finding{code=").skip(1) {
        let codes = selector.split('"').nth(1).expect("the codes are in quotes");
        for code in codes.split('|') {
            assert!(
                crate::findings::KINDS.iter().any(|kind| kind.code == code),
                "no finding has the code {code}"
            );
        }
    }
}

#[test]
fn metrics_page_is_current() {
    let described = DescribedMetrics::default();
    metrics::with_local_recorder(&described, || {
        crate::telemetry::metrics::describe_metrics();
        crate::findings::describe_metrics();
        hearth_router_service::describe_metrics();
    });
    let described = described.0.into_inner().into_iter();
    let rows = described.map(|(name, (kind, description))| [code(&name), kind.to_owned(), description]);
    let metrics = table(["Metric", "Type", "Meaning"], rows);
    check_page(
        "metrics.md",
        &format!(
            "# Metrics\n\nEvery node serves these metrics at `/metrics` on its HTTP port, in the Prometheus format. \
             [Monitoring](../operations/monitoring.md) shows how to scrape them.\n\n{metrics}"
        ),
    );
}

#[test]
fn http_api_page_is_current() {
    let document = serde_json::to_value(openapi_document()).expect("the document is JSON");
    let (mut rows, mut errors) = (Vec::new(), BTreeMap::new());
    for (path, methods) in entries(&document["paths"]) {
        for (method, operation) in entries(methods) {
            let request = match &operation["requestBody"] {
                Value::Null => parameter_names(operation),
                body => body_type(body),
            };
            let mut response = String::new();
            for (status, body) in entries(&operation["responses"]) {
                if status.starts_with('2') {
                    response = body_type(body);
                } else {
                    errors.insert(code(status), prose(text_of(&body["description"])));
                }
            }
            let route = code(&format!("{} {path}", method.to_uppercase()));
            rows.push([route, request, response, prose(text_of(&operation["description"]))]);
        }
    }
    let mut page = format!(
        "# HTTP API\n\nEvery node serves this API on its HTTP port, 7402 by default. `/openapi.json` has the same \
         description for programs. `/livez`, `/readyz` and `/version` are in \
         [Monitoring](../operations/monitoring.md).\n\n{}\n## Errors\n\nThe body of an error is an \
         [ErrorResponse](#errorresponse).\n\n{}\n## Types\n",
        table(["Path", "Request", "Response", "Purpose"], rows),
        table(["Status", "Meaning"], errors.into_iter().map(|(status, meaning)| [status, meaning])),
    );
    for (name, schema) in entries(&document["components"]["schemas"]) {
        page += &format!("\n### {name}\n\n");
        let description = text_of(&schema["description"]);
        if !description.is_empty() {
            page += &format!("{}\n\n", prose(description));
        }
        let fields = field_rows(schema);
        page += &if fields.is_empty() {
            format!("Type: {}\n", type_of(schema))
        } else {
            table(["Field", "Type", "Meaning"], fields)
        };
    }
    check_page("http-api.md", &page);
}

#[test]
fn errors_page_is_current() {
    let reasons = || (1_i32..1_000).filter_map(|number| RefusalReason::try_from(number).ok());
    let refused = |reason| CommandError::Refused { reason, detail: String::new() };
    let (group, unreachable) = (GroupId::CONTROL, UnreachableVoters::default());
    let uncommitted = [
        ProposeError::NoLeader { group, unreachable: unreachable.clone() },
        ProposeError::Unknown { group, unreachable },
        ProposeError::Stopped { group, detail: String::new() },
    ];
    let others = [CommandError::NothingHeld, CommandError::TooManyWaiters, CommandError::Unsettled];
    let errors: Vec<CommandError> =
        reasons().map(refused).chain(uncommitted.map(CommandError::Uncommitted)).chain(others).collect();

    let kinds = ERROR_KINDS.map(|(kind, name, action)| {
        let matching = errors.iter().filter(|error| error.kind() == kind);
        let statuses: BTreeSet<String> = matching.map(grpc_status).collect();
        [name.to_owned(), action.to_owned(), Vec::from_iter(statuses).join(", ")]
    });
    let refusals = reasons().map(|reason| {
        let error = refused(reason);
        [code(reason.as_str_name()), grpc_status(&error), kind_name(error.kind()).to_owned()]
    });
    let blocks = BlockStatus::ALL.into_iter().filter(|status| *status != BlockStatus::Ok);
    let blocks = blocks.map(|status| {
        [code(status.as_str()), prose(&status.to_string()), kind_name(status.kind()).to_owned()]
    });
    check_page(
        "errors.md",
        &format!(
            "# Errors\n\nEvery error belongs to one of four kinds, which state what the caller does. The client \
             libraries do it themselves while the deadline allows, and a block that they cannot read is a miss. The \
             message of an error names the object, the value found and the fix.\n\n{}\n\
             ## Refused commands\n\nA node that refuses a command names the reason in the gRPC header \
             `hearth-refusal`.\n\n{}\n\
             ## Results of single blocks\n\nThe block service returns one result for each block.\n\n{}\n\
             ## HTTP\n\nThe statuses of the router are in the [HTTP API](http-api.md#errors).\n",
            table(["Kind", "What the caller does", "gRPC statuses"], kinds),
            table(["Reason", "gRPC status", "Kind"], refusals),
            table(["Result", "Meaning", "Kind"], blocks),
        ),
    );
}

fn grpc_status(error: &CommandError) -> String {
    code(&format!("{:?}", status_of(error).code()))
}

fn kind_name(kind: ErrorKind) -> &'static str {
    let entry = ERROR_KINDS.iter().find(|(listed, ..)| *listed == kind);
    entry.expect("ERROR_KINDS has every kind").1
}

/// Returns the members of a JSON object; none if the value is not an object.
fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn elements(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text_of(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn parameter_names(operation: &Value) -> String {
    let names: Vec<String> =
        elements(&operation["parameters"]).map(|parameter| code(text_of(&parameter["name"]))).collect();
    if names.is_empty() { String::new() } else { format!("query parameters {}", names.join(", ")) }
}

/// Describes the body of a request or a response. JSON is not mentioned.
fn body_type(body: &Value) -> String {
    let Some((media_type, content)) = entries(&body["content"]).next() else { return String::new() };
    let body = type_of(&content["schema"]);
    if media_type == "application/json" { body } else { format!("{body}, as {}", code(media_type)) }
}

/// Describes a type of the OpenAPI document, with links to the named types.
fn type_of(schema: &Value) -> String {
    if let Some(reference) = schema["$ref"].as_str() {
        let name = reference.rsplit('/').next().unwrap_or(reference);
        return format!("[{name}](#{})", name.to_lowercase());
    }
    if schema["enum"].is_array() {
        return Vec::from_iter(elements(&schema["enum"]).filter_map(Value::as_str).map(code)).join(", ");
    }
    for (key, separator) in [("oneOf", " or "), ("anyOf", " or "), ("allOf", " and ")] {
        if schema[key].is_array() {
            let types = elements(&schema[key]).map(type_of).filter(|name| name != "null");
            return Vec::from_iter(types).join(separator);
        }
    }
    if schema["items"].is_object() {
        return format!("array of {}", type_of(&schema["items"]));
    }
    if schema["additionalProperties"].is_object() {
        return format!("object with values of type {}", type_of(&schema["additionalProperties"]));
    }
    if schema["properties"].is_object() {
        let fields =
            entries(&schema["properties"]).map(|(name, field)| format!("{}: {}", code(name), type_of(field)));
        return format!("object with {}", Vec::from_iter(fields).join(", "));
    }
    match &schema["type"] {
        Value::String(name) => name.clone(),
        Value::Array(names) => {
            let names = names.iter().map(text_of).filter(|name| *name != "null");
            Vec::from_iter(names).join(" or ")
        }
        _ => "any".to_owned(),
    }
}

/// Returns a row for each field of an object. The fields of a flattened type have one row together.
fn field_rows(schema: &Value) -> Vec<[String; 3]> {
    let mut rows: Vec<[String; 3]> = entries(&schema["properties"])
        .map(|(name, field)| [code(name), type_of(field), prose(text_of(&field["description"]))])
        .collect();
    for part in elements(&schema["allOf"]) {
        match part["$ref"] {
            Value::String(_) => {
                rows.push([String::new(), type_of(part), "All fields of this type".to_owned()]);
            }
            _ => rows.extend(field_rows(part)),
        }
    }
    rows
}

/// Formats a Markdown table.
fn table<const N: usize>(head: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let mut lines = vec![head.join(" | "), ["---"; N].join(" | ")];
    lines.extend(rows.into_iter().map(|row| row.join(" | ")));
    lines.iter().map(|line| format!("| {line} |\n")).collect()
}

/// Formats code for a cell of a table.
fn code(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("`{}`", text.replace('|', "\\|")) }
}

/// Formats text for a cell of a table: on one line, and without a period at the end.
fn prose(text: &str) -> String {
    let line = Vec::from_iter(text.split_whitespace()).join(" ");
    line.trim_end_matches('.').replace('|', "\\|").replace('<', "&lt;")
}

/// Compares a page with its generated text, or writes the page if `HEARTH_WRITE_DOCS` is set.
fn check_page(name: &str, text: &str) {
    let path = Path::new("../../docs/reference").join(name);
    if std::env::var_os("HEARTH_WRITE_DOCS").is_some() {
        std::fs::write(path, text).expect("the page can be written");
        return;
    }
    let current = std::fs::read_to_string(path).unwrap_or_default();
    assert!(current == text, "docs/reference/{name} is out of date; run `make docs`");
}
