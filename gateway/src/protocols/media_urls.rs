//! Validation of the image, audio, video and file URLs in a request.
//!
//! An engine fetches these URLs from inside the cluster, and may read local files for them. A request therefore reaches an
//! engine only if each URL contains its data, or names a host that the operator has listed.
//!
//! Engines recognise media by field name as well as by a part's `type`, and in messages with any role. The check therefore
//! searches all JSON that an engine receives unchanged, whatever its shape.

use std::str::FromStr;

use serde_json::{Map, Value};
use url::Url;

use super::conversation::Part;
use super::{ApiError, GenerateRequest, is_media_kind};

/// Fields whose text is the URL of media, wherever they are. Those without `_url` are in SGLang's embeddings and native requests.
const URL_FIELDS: [&str; 10] = [
    "image_url",
    "audio_url",
    "video_url",
    "file_url",
    "image",
    "audio",
    "video",
    "image_data",
    "audio_data",
    "video_data",
];
/// Fields of a request that describe the output. Clients choose the names in them, and engines fetch nothing for them.
const SCHEMA_FIELDS: [&str; 3] = ["response_format", "structured_outputs", "json_schema"];
/// Fields of media whose text is Base64. Some engines accept a URL in its place.
const INLINE_FIELDS: [&str; 4] = ["file_data", "image_pil", "image_embeds", "audio_embeds"];
const DATA_SCHEME: &str = "data:";

/// An entry in `--media-hosts`: `HOST` for the default HTTP and HTTPS ports, or `HOST:PORT`. It is in lower case.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MediaHost(String);

impl FromStr for MediaHost {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_host =
            !text.contains(['/', '?', '#', '*']) && HttpOrigin::of(&format!("http://{text}")).is_some();
        if !is_host {
            return Err(
                "write each host as HOST or HOST:PORT, in ASCII and without a scheme, a path or a wildcard"
                    .into(),
            );
        }
        Ok(Self(text.to_ascii_lowercase()))
    }
}

/// Checks all media URLs in a request, including those in a stored conversation that it continues.
///
/// # Errors
/// [`ApiError`]: a URL is neither a `data:` URL nor one of the `hosts`. The message names the setting.
pub fn check_media_urls(request: &GenerateRequest, hosts: &[MediaHost]) -> Result<(), ApiError> {
    let check = UrlCheck { hosts };
    for item in &request.conversation.items {
        for part in item.content.parts() {
            if let Part::Media(media) = part {
                check.value(media, Place::Other)?;
            }
        }
        if let Some(fields) = &item.fields {
            check.object(fields, Place::Other)?;
        }
    }
    for (name, value) in &request.fields {
        if !SCHEMA_FIELDS.contains(&name.as_str()) {
            check.field(name, value, Place::Other)?;
        }
    }
    Ok(())
}

/// The meaning of a JSON value, by the fields that enclose it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    /// A string is a URL. An object describes media.
    Url,
    /// The value is part of a media description.
    Media,
    Other,
}

/// A recursive search for URLs. The parser of requests limits its depth.
struct UrlCheck<'a> {
    hosts: &'a [MediaHost],
}

impl UrlCheck<'_> {
    fn value(&self, value: &Value, place: Place) -> Result<(), ApiError> {
        match value {
            Value::String(text) if place == Place::Url => self.url(text)?,
            Value::Array(values) => {
                for value in values {
                    self.value(value, place)?;
                }
            }
            Value::Object(fields) => self.object(fields, place)?,
            _ => {}
        }
        Ok(())
    }

    fn object(&self, fields: &Map<String, Value>, place: Place) -> Result<(), ApiError> {
        let has_media_kind = fields.get("type").and_then(Value::as_str).is_some_and(is_media_kind);
        let place = if has_media_kind || place != Place::Other { Place::Media } else { Place::Other };
        for (name, value) in fields {
            self.field(name, value, place)?;
        }
        Ok(())
    }

    /// Checks one field of an object that is at `place`.
    fn field(&self, name: &str, value: &Value, place: Place) -> Result<(), ApiError> {
        let is_url_in_media = place == Place::Media && (name == "url" || name.ends_with("_url"));
        if is_url_in_media || URL_FIELDS.contains(&name) {
            return self.value(value, Place::Url);
        }
        let inline_data = match name {
            "input_audio" => value["data"].as_str(),
            _ if INLINE_FIELDS.contains(&name) => value.as_str(),
            _ => None,
        };
        // Base64 has no colon.
        if let Some(data) = inline_data
            && data.contains(':')
        {
            self.url(data)?;
        }
        self.value(value, place)
    }

    fn url(&self, text: &str) -> Result<(), ApiError> {
        // With an empty URL, vLLM uses the media that it has cached under the part's `uuid`.
        if is_data_url(text) || text.is_empty() {
            return Ok(());
        }

        let Some(origin) = HttpOrigin::of(text) else {
            return Err(ApiError::invalid(format!(
                "the media URL \"{text:.100}\" is not allowed; send a `data:` URL, or http(s)://HOST/PATH with a host of the \
                 gateway's `media_hosts` (--media-hosts)"
            )));
        };
        if !self.hosts.iter().any(|host| origin.is_named(&host.0)) {
            return Err(ApiError::invalid(format!(
                "engines may not fetch media from {:.300}; send a `data:` URL, or ask the operator to add this host to the \
                 gateway's `media_hosts` (--media-hosts)",
                origin.short_name
            )));
        }
        Ok(())
    }
}

/// Whether a text has the form `data:[TYPE],DATA`. A parser could take `data://HOST/PATH` or `data:/PATH` for a location.
fn is_data_url(text: &str) -> bool {
    let Some((scheme, rest)) = text.split_at_checked(DATA_SCHEME.len()) else { return false };
    scheme.eq_ignore_ascii_case(DATA_SCHEME) && !rest.starts_with('/') && rest.contains(',')
}

/// The server of an HTTP or HTTPS URL.
struct HttpOrigin {
    /// `HOST:PORT`
    full_name: String,
    /// `HOST` if the port is the default of the scheme, and otherwise `HOST:PORT`.
    short_name: String,
}

impl HttpOrigin {
    /// Returns a URL's server; `None` unless the URL starts with its scheme and its server in their normal forms.
    ///
    /// URL parsers disagree about user information, backslashes, white space, escapes, international names and unusual IP
    /// address forms. With any of these, an engine could connect to a different host from the one that was checked.
    fn of(text: &str) -> Option<Self> {
        let url = Url::parse(text).ok()?;
        if !matches!(url.scheme(), "http" | "https") || text.contains(char::is_control) {
            return None;
        }
        let host = url.host_str()?;
        let full_name = format!("{host}:{}", url.port_or_known_default()?);
        let short_name = if url.port().is_some() { full_name.clone() } else { host.to_owned() };
        let origin = Self { full_name, short_name };

        let (scheme, rest) = text.split_once("://")?;
        let authority = rest.split(['/', '?', '#']).next()?;
        let is_normal = scheme.eq_ignore_ascii_case(url.scheme()) && origin.is_named(authority);
        is_normal.then_some(origin)
    }

    fn is_named(&self, name: &str) -> bool {
        name.eq_ignore_ascii_case(&self.short_name) || name.eq_ignore_ascii_case(&self.full_name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_allowed(url: &str) -> bool {
        let hosts = ["Media.example", "store.example:9000", "192.0.2.1", "[2001:db8::1]:80"];
        let hosts = hosts.map(|host| host.parse().expect("a valid host"));
        UrlCheck { hosts: &hosts }.url(url).is_ok()
    }

    #[test]
    fn data_and_listed_hosts_are_allowed() {
        for url in [
            "data:image/png;base64,AAAA",
            "DATA:image/png;base64,AAAA",
            "http://media.example",
            "HTTPS://MEDIA.example:443/a b.png?from=me@other.example#c",
            "https://store.example:9000/a",
            "http://192.0.2.1/a",
            "http://[2001:db8::1]/a",
        ] {
            assert!(is_allowed(url), "{url}");
        }
    }

    #[test]
    fn other_servers_and_ambiguous_urls_are_refused() {
        for url in [
            "http://other.example/media.example",
            "http://media.example.other.example/",
            "http://sub.media.example/",
            "http://media.example:8000/",
            "http://media.example:443/",
            "http://store.example/",
            "http://media.example@other.example/",
            "http://other.example@media.example/",
            r"http://media.example\@other.example/",
            r"http://media.example\.other.example/",
            r"http:\\media.example/",
            "http:media.example/://media.example",
            "http:///media.example/",
            "http://media.exa\tmple/",
            "http://%6Dedia.example/",
            "http://media\u{3002}example/",
            "http://0300.0.2.1/",
            " http://media.example/",
            " data:,A",
            "data://other.example/a,b",
            "data:/images/a.png",
            "data:a.png",
            "http://media.example/a\r\nHost: other.example",
            "//media.example/a",
            "httpx://media.example/",
            "ftp://media.example/a",
            "file://media.example/a.png",
            "/images/a.png",
            "a.png",
        ] {
            assert!(!is_allowed(url), "{url}");
        }
    }

    #[test]
    fn a_listed_host_has_nothing_but_a_name_and_a_port() {
        for text in ["", "*", "*.example", "https://a.example", "a.example/b", "me@a.example", "a.example:"] {
            assert!(text.parse::<MediaHost>().is_err(), "{text}");
        }
    }
}
