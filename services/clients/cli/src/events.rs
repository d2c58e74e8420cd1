//! `ashlar events`: lists and follows cluster events.

use std::time::{Duration, Instant};

use ashlar_client::api::ApiArgs;
use ashlar_client::describe::event::fold;
use ashlar_client::exit::Outcome;
use ashlar_client::output::{self, Format, PipeState, wrap_to_terminal};
use ashlar_proto::credential::Channel;
use ashlar_proto::v1::event_service_client::EventServiceClient;
use ashlar_proto::v1::{Event, ListEventsRequest, ListEventsResponse, WatchEventsRequest};
use clap::Args;
use prost_types::Timestamp;
use tonic::{Code, Status};

/// Delay before restarting an interrupted watch.
const RETRY_BACKOFF: Duration = Duration::from_millis(500);

/// Number of events to fetch at once while bursts are folded, because one line can stand for thousands.
const FOLDED_PAGE_SIZE: u32 = 1000;

/// Whether bursts of events are [folded](fold).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bursts {
    Listed,
    Folded,
}

/// Options of `ashlar events`.
#[derive(Debug, Clone, Args)]
pub(crate) struct EventsArgs {
    /// Maximum number of past events to show
    #[arg(short = 'n', long, value_name = "COUNT", default_value_t = 100)]
    count: usize,
    /// Stream new events as they occur
    #[arg(short, long)]
    follow: bool,
    /// Show each volume's events, instead of counting those that a failure causes in many volumes
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Runs `ashlar events`, printing events oldest first.
pub(crate) fn run(args: &EventsArgs, format: Format) -> Outcome {
    let action = "listing events";
    let bursts = if args.all || format == Format::Structured { Bursts::Listed } else { Bursts::Folded };
    let recent = args.node.call(action, async |channel| fetch_recent(channel, args.count, bursts).await)?;
    if !args.follow {
        let text = format.render(&recent, |all| all.events.iter().map(render_event).collect())?;
        return output::print(&wrap_to_terminal(text));
    }
    let show = |event: &Event| match format {
        Format::Table => output::print_streaming(&wrap_to_terminal(render_event(event))),
        Format::Structured => output::print_streaming(&output::stream_item(&output::message(event)?)),
    };
    for event in &recent.events {
        if show(event)? == PipeState::Closed {
            return Ok(());
        }
    }
    let reconnect_timeout = args.node.timeout();
    args.node
        .without_timeout()
        .call(action, async |channel| follow(channel, recent.revision, reconnect_timeout, show).await)?
}

/// Fetches the `count` most recent events, ordered oldest first.
pub(crate) async fn fetch_recent(
    channel: Channel,
    count: usize,
    bursts: Bursts,
) -> Result<ListEventsResponse, Status> {
    let mut client = EventServiceClient::new(channel);
    let mut all = ListEventsResponse::default();
    let mut fetched = Vec::new();
    let mut page_token = String::new();
    loop {
        // Request a page even if `count` is 0, to get the revision to watch from.
        let page_size = match bursts {
            Bursts::Listed => u32::try_from(count - all.events.len()).unwrap_or(u32::MAX).max(1),
            Bursts::Folded => FOLDED_PAGE_SIZE,
        };
        let page = client
            .list_events(ListEventsRequest { page_size, page_token, allow_stale: false })
            .await?
            .into_inner();
        // Keep the first page's revision, so that a watch includes events that occur while paging.
        if all.revision == 0 {
            all.revision = page.revision;
        }
        fetched.extend(page.events);
        all.events = match bursts {
            Bursts::Listed => fetched.clone(),
            Bursts::Folded => fold(&fetched),
        };
        page_token = page.next_page_token;
        if page_token.is_empty() || all.events.len() >= count {
            break;
        }
    }
    all.events.truncate(count);
    all.events.reverse();
    Ok(all)
}

/// Streams events after `revision` until stdout is closed. Reconnects for up to `reconnect_timeout` after the last
/// response. The outer error is from the API, and the inner one from `show`.
async fn follow(
    channel: Channel,
    mut revision: u64,
    reconnect_timeout: Duration,
    show: impl Fn(&Event) -> Outcome<PipeState>,
) -> Result<Outcome, Status> {
    let mut client = EventServiceClient::new(channel);
    let mut last_response = Instant::now();
    loop {
        let request = WatchEventsRequest { after_revision: Some(revision) };
        let error = match client.watch_events(request).await {
            Err(status) => status,
            Ok(responses) => {
                let mut responses = responses.into_inner();
                loop {
                    let response = match responses.message().await {
                        Ok(Some(response)) => response,
                        Ok(None) => break Status::unavailable("node is shutting down"),
                        Err(status) => break status,
                    };
                    last_response = Instant::now();
                    revision = response.revision;
                    for event in &response.events {
                        match show(event) {
                            Ok(PipeState::Open) => {}
                            Ok(PipeState::Closed) => return Ok(Ok(())),
                            Err(failure) => return Ok(Err(failure)),
                        }
                    }
                }
            }
        };
        let is_retryable =
            matches!(error.code(), Code::Unavailable | Code::Unknown | Code::FailedPrecondition);
        if !is_retryable || last_response.elapsed() > reconnect_timeout {
            return Err(error);
        }
        tokio::time::sleep(RETRY_BACKOFF).await;
    }
}

fn render_event(event: &Event) -> String {
    let seconds = event.time.as_ref().map_or(0, |time| time.seconds);
    format!("{}  {}\n", Timestamp { seconds, nanos: 0 }, event.message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::width_checks::{assert_fits_with_names, long_name};

    #[test]
    fn long_event_fits_terminal() {
        let [volume, from, to] = ["db", "a", "b"].map(long_name);
        let message =
            format!("volume {volume} failed over from node {from} to node {to}: the primary is down");
        let event = Event { message, ..Event::default() };
        assert_fits_with_names(&render_event(&event), &[&volume, &from, &to]);
    }

    #[test]
    fn event_line_starts_with_timestamp() {
        let event = Event {
            time: Some(Timestamp { seconds: 1_700_000_000, nanos: 5 }),
            message: "volume db was created".to_owned(),
            ..Event::default()
        };
        assert_eq!(render_event(&event), "2023-11-14T22:13:20Z  volume db was created\n");
    }
}
