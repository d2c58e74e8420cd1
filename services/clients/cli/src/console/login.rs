//! `ashlar console login`: a one-time link to a console that serves a network.

use std::fs;
use std::os::unix::fs::FileTypeExt as _;
use std::time::{Duration, SystemTime};

use ashlar_client::api::EndpointArgs;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::login_link::{link, sign_token};
use ashlar_client::output::{self, Format};
use ashlar_client::units::parse_duration;
use ashlar_proto::credential::Credential;
use ashlar_proto::delegation::LIFETIME_MAX;
use clap::Args;
use reqwest::Url;
use serde_json::json;

const ACTION: &str = "creating a login link";

/// Options of `ashlar console login`.
#[derive(Debug, Clone, Args)]
pub(crate) struct LoginArgs {
    /// Address of the console, such as `https://console.example.com:4480`
    #[arg(value_name = "URL", value_parser = parse_origin)]
    origin: String,
    /// Time until the session ends, at most 24h
    #[arg(long, value_name = "TIME", default_value = "12h", value_parser = parse_duration)]
    ttl: Duration,
    #[command(flatten)]
    endpoint: EndpointArgs,
}

/// Returns the origin of a console's URL. The address of any of its pages will do.
fn parse_origin(text: &str) -> Result<String, String> {
    match Url::parse(text) {
        Ok(url) if ["https", "http"].contains(&url.scheme()) => Ok(url.origin().ascii_serialization()),
        _ => Err("expected a URL such as https://console.example.com:4480".to_owned()),
    }
}

fn read_credential(endpoint: &EndpointArgs) -> Outcome<Credential> {
    let no_key = |reason: &str| {
        Failure::new(Exit::Precondition, ACTION, reason).hint(
            "on a node, run `ashlar credential create NAME FILE --role admin` (or `viewer`), and repeat this \
             command with `--api FILE`; `ashlar console` without `--listen` needs no credential",
        )
    };
    let path = endpoint.chosen()?.ok_or_else(|| no_key("no credential is selected"))?;
    let shown = path.display();
    let unreadable = |error| Failure::file(format!("reading {shown}"), &error);
    if fs::metadata(&path).map_err(unreadable)?.file_type().is_socket() {
        return Err(no_key(&format!("{shown} is a node's socket, which has no key to sign the link with")));
    }
    let bytes = fs::read(&path).map_err(unreadable)?;
    serde_json::from_slice(&bytes).map_err(|_| no_key(&format!("{shown} is not a credential file")))
}

/// Runs `ashlar console login`. It contacts neither the cluster nor the console.
pub(crate) fn run(args: &LoginArgs, format: Format) -> Outcome {
    if args.ttl.is_zero() || args.ttl > LIFETIME_MAX {
        return Err(Failure::usage(ACTION, "--ttl must be more than 0 and at most 24h"));
    }
    let credential = read_credential(&args.endpoint)?;
    let token = sign_token(&credential, &args.origin, SystemTime::now(), args.ttl);
    let link = link(&args.origin, &token.map_err(|error| Failure::new(Exit::Precondition, ACTION, error))?);
    if format == Format::Structured {
        return output::print_document(&json!({ "link": link }));
    }
    output::print(&format!("{link}\n"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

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

    #[test]
    fn socket_is_refused_with_a_remedy() {
        let directory = tempfile::tempdir().expect("create directory");
        let path = directory.path().join(ashlar_proto::SOCKET);
        let _listener = UnixListener::bind(&path).expect("bind socket");
        let failure = read_credential(&EndpointArgs::with_path(path)).expect_err("a socket has no key");
        assert!(failure.to_string().contains("ashlar credential create"), "{failure}");
    }
}
