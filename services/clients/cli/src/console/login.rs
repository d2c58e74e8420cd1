//! `ashlar console login`: a one-time link to a console that serves a network.

use std::time::Duration;

use ashlar_client::api::ApiArgs;
use ashlar_client::exit::Outcome;
use ashlar_client::output::{self, Format};
use ashlar_client::units::parse_span;
use ashlar_proto::login::link;
use ashlar_proto::v1::CreateLoginRequest;
use ashlar_proto::v1::credential_service_client::CredentialServiceClient;
use clap::Args;
use reqwest::Url;
use serde_json::json;

/// Options of `ashlar console login`.
#[derive(Debug, Clone, Args)]
pub(crate) struct LoginArgs {
    /// Address of the console, such as `https://console.example.com:4480`
    #[arg(value_name = "URL", value_parser = parse_origin)]
    origin: String,
    /// Time until the login expires, at most 90d. It never outlives your credential
    #[arg(long, value_name = "TIME", default_value = "12h", value_parser = parse_span)]
    ttl: Duration,
    #[command(flatten)]
    node: ApiArgs,
}

/// Returns the origin of a console's URL. The address of any of its pages will do.
fn parse_origin(text: &str) -> Result<String, String> {
    match Url::parse(text) {
        Ok(url) if ["https", "http"].contains(&url.scheme()) => Ok(url.origin().ascii_serialization()),
        _ => Err("expected a URL such as https://console.example.com:4480".to_owned()),
    }
}

/// Runs `ashlar console login`. It calls the cluster, but does not contact the console.
pub(crate) fn run(args: &LoginArgs, format: Format) -> Outcome {
    let seconds = i64::try_from(args.ttl.as_secs()).unwrap_or(i64::MAX);
    let request = CreateLoginRequest {
        origin_url: args.origin.clone(),
        ttl: Some(prost_types::Duration { seconds, nanos: 0 }),
    };
    let response = args.node.call("creating a login", async |channel| {
        CredentialServiceClient::new(channel).create_login(request).await
    })?;
    let response = response.into_inner();
    let link = link(&args.origin, &response.code);
    let credential = response.credential.unwrap_or_default();
    if format == Format::Structured {
        return output::print_document(&json!({ "link": link, "credential": output::message(&credential)? }));
    }
    output::prompt(&format!(
        "Open this link within 10 minutes. It works once. The login is named {}, and expires {}.\n",
        credential.display_name,
        credential.expire_time.unwrap_or_default()
    ));
    output::print(&format!("{link}\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_is_reduced_to_its_origin() {
        assert_eq!(
            parse_origin("https://Console.example:443/volumes?q=db").as_deref(),
            Ok("https://console.example")
        );
        assert_eq!(parse_origin("https://[::1]:4480").as_deref(), Ok("https://[::1]:4480"));
        assert!(parse_origin("console.example:4480").is_err());
    }
}
