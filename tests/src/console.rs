//! Runs `ashlar console` and visits it over HTTP. All functions panic on failure.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;

use reqwest::header::{COOKIE, HeaderMap, LOCATION, ORIGIN, SET_COOKIE};
use reqwest::redirect::Policy;
use reqwest::{Client, RequestBuilder, Url};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use crate::command::{TIMEOUT, ashlar, succeed, wait_until};
use crate::node::Node;
use crate::ports::free_port;

/// Maximum number of pages that a crawl visits. More means that the links do not converge.
const PAGES_MAX: usize = 500;

/// A console process on loopback, which is killed when dropped.
#[derive(Debug)]
pub struct Console {
    directory: TempDir,
    process: Child,
    /// The scheme, host and port.
    pub origin: String,
}

impl Console {
    /// Starts a console for the local user on the socket of `node`.
    #[must_use]
    pub fn local(node: &Node) -> Self {
        let address = free_port().expect("reserve port");
        Self::start(
            node.cli(&["console", "--port", &address.port().to_string()]),
            format!("http://{address}"),
        )
    }

    /// Starts a console for all users, with a self-signed certificate. `credential` must have the role `console`.
    #[must_use]
    pub fn shared(credential: &Path) -> Self {
        Self::shared_at(credential, &free_port().expect("reserve port").to_string())
    }

    fn shared_at(credential: &Path, address: &str) -> Self {
        let mut command = ashlar();
        command.args(["console", "--listen", address, "--api"]).arg(credential);
        Self::start(command, format!("https://{address}"))
    }

    /// Stops a shared console, and starts another at the same address.
    pub fn restart(&mut self, credential: &Path) {
        self.stop();
        *self = Self::shared_at(credential, self.origin.trim_start_matches("https://"));
    }

    fn start(mut command: Command, origin: String) -> Self {
        let directory = tempfile::tempdir().expect("create directory");
        let file = |name| File::create(directory.path().join(name)).expect("create file");
        command.stdin(Stdio::null()).stdout(file("output")).stderr(file("log"));
        let mut console = Self { process: command.spawn().expect("start process"), directory, origin };
        wait_until("the console prints its address", || {
            assert_eq!(console.process.try_wait().expect("poll process"), None, "the console has exited");
            console.read("output").ends_with('\n')
        });
        console
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.directory.path().join(name)).unwrap_or_default()
    }

    /// Returns what the console has written to standard error.
    #[must_use]
    pub fn log(&self) -> String {
        self.read("log")
    }

    /// Returns the link that a local console has printed.
    #[must_use]
    pub fn link(&self) -> String {
        self.read("output").trim().to_owned()
    }

    /// Returns a link to a shared console, for a session that lasts for `ttl`.
    #[must_use]
    pub fn link_for(&self, credential: &Path, ttl: &str) -> String {
        let link =
            succeed(ashlar().args(["console", "login", &self.origin, "--ttl", ttl, "--api"]).arg(credential));
        link.trim().to_owned()
    }

    /// Returns a visitor who has not logged in.
    #[must_use]
    pub fn visitor(&self) -> Visitor {
        let builder = Client::builder().no_proxy().redirect(Policy::none()).timeout(TIMEOUT);
        // The runtime runs only during requests, so it would not notice that an idle connection has been closed.
        let builder =
            builder.pool_max_idle_per_host(0).tls_certs_only([]).tls_danger_accept_invalid_certs(true);
        Visitor {
            runtime: tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("create runtime"),
            client: builder.build().expect("create HTTP client"),
            origin: self.origin.clone(),
            cookie: String::new(),
        }
    }

    /// Returns a visitor who has logged in with `link`.
    #[must_use]
    pub fn log_in(&self, link: &str) -> Visitor {
        let mut visitor = self.visitor();
        let reply = visitor.log_in(link);
        assert_eq!(reply.status, 303, "{}", reply.body);
        visitor
    }

    /// Sends SIGTERM and waits for a successful exit.
    pub fn stop(&mut self) {
        kill_process(Pid::from_child(&self.process), Signal::TERM).expect("send signal");
        assert!(self.process.wait().expect("wait for process").success());
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        // The process may already have exited, but must still be reaped.
        let _ = self.process.kill();
        let _ = self.process.wait();
        if thread::panicking() {
            eprintln!("console log:\n{}", self.log());
        }
    }
}

/// An HTTP response.
#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: String,
}

/// Returns the unescaped value of the first attribute called `name` in a piece of HTML.
fn attribute(html: &str, name: &str) -> Option<String> {
    let (_, rest) = html.split_once(&format!(" {name}=\""))?;
    let (value, _) = rest.split_once('"')?;
    Some(value.replace("&lt;", "<").replace("&gt;", ">").replace("&quot;", "\"").replace("&amp;", "&"))
}

impl Reply {
    /// Returns the value of a header, which is empty if the header is absent.
    #[must_use]
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().expect("header is text"))
    }

    /// Returns the text between the name and the end of each start tag called `name`.
    fn tags(&self, name: &str) -> Vec<&str> {
        let tags = self.body.split('<').filter_map(|text| text.split_once('>')?.0.strip_prefix(name));
        tags.filter(|attributes| attributes.starts_with(' ')).collect()
    }

    /// Returns the targets of the links to other pages of the console.
    #[must_use]
    pub fn links(&self) -> Vec<String> {
        let targets = self.tags("a").into_iter().filter_map(|tag| attribute(tag, "href"));
        targets.filter(|target| target.starts_with('/')).collect()
    }

    /// Returns the value that a check box submits.
    ///
    /// # Panics
    /// If there is no such box.
    #[must_use]
    pub fn check_box(&self, name: &str) -> String {
        let tag = self.tags("input").into_iter().find(|tag| attribute(tag, "name").as_deref() == Some(name));
        tag.and_then(|tag| attribute(tag, "value")).expect("page has the check box")
    }

    /// Returns the hidden fields of all forms.
    #[must_use]
    pub fn hidden_fields(&self) -> BTreeMap<String, String> {
        let hidden = self.tags("input").into_iter().filter(|tag| tag.contains(" type=\"hidden\""));
        hidden.filter_map(|tag| attribute(tag, "name").zip(attribute(tag, "value"))).collect()
    }
}

/// An HTTP client with one session cookie. It follows no redirects and runs no scripts.
#[derive(Debug)]
pub struct Visitor {
    runtime: Runtime,
    client: Client,
    origin: String,
    /// `NAME=VALUE`, or empty before a login.
    pub cookie: String,
}

impl Visitor {
    fn send(&self, mut request: RequestBuilder, headers: &[(&str, &str)]) -> Reply {
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        self.runtime.block_on(async {
            let response = request.header(COOKIE, &self.cookie).send().await.expect("send request");
            let status = response.status().as_u16();
            let headers = response.headers().clone();
            Reply { status, headers, body: response.text().await.expect("read response") }
        })
    }

    #[must_use]
    pub fn get(&self, path: &str) -> Reply {
        self.get_with(path, &[])
    }

    #[must_use]
    pub fn get_with(&self, path: &str, headers: &[(&str, &str)]) -> Reply {
        self.send(self.client.get(format!("{}{path}", self.origin)), headers)
    }

    /// Posts exactly these fields and headers.
    #[must_use]
    pub fn post(&self, path: &str, fields: &BTreeMap<String, String>, headers: &[(&str, &str)]) -> Reply {
        let encoded = Url::parse_with_params(&self.origin, fields).expect("encode form");
        let request = self.client.post(format!("{}{path}", self.origin));
        let request = request.header("content-type", "application/x-www-form-urlencoded");
        self.send(request.body(encoded.query().unwrap_or_default().to_owned()), headers)
    }

    /// Loads the form at `path`, and returns its hidden fields together with `inputs`.
    #[must_use]
    pub fn fill(&self, path: &str, inputs: &[(&str, &str)]) -> BTreeMap<String, String> {
        let mut fields = self.get(path).hidden_fields();
        fields.extend(inputs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
        fields
    }

    /// Fills in and posts the form at `path`, as a browser would. Returns the page that it redirects to.
    pub fn submit(&self, path: &str, inputs: &[(&str, &str)]) -> Reply {
        let reply = self.post(path, &self.fill(path, inputs), &[(ORIGIN.as_str(), &self.origin)]);
        assert_eq!(reply.status, 303, "{}", reply.body);
        self.get(reply.header(LOCATION.as_str()))
    }

    /// Posts the token of a login link, and keeps the cookie if that succeeds.
    pub fn log_in(&mut self, link: &str) -> Reply {
        let fields = Url::parse(link).expect("parse link").query_pairs().into_owned().collect();
        let reply = self.post("/login", &fields, &[(ORIGIN.as_str(), &self.origin)]);
        if let Some((cookie, _attributes)) = reply.header(SET_COOKIE.as_str()).split_once(';') {
            cookie.clone_into(&mut self.cookie);
        }
        reply
    }

    /// Reloads a page until it contains `text`.
    pub fn wait_for(&self, path: &str, text: &str) {
        wait_until(&format!("{path} shows {text}"), || self.get(path).body.contains(text));
    }

    /// Loads all pages that links lead to, and returns them by path and query. Of the variants of a list, it loads one
    /// for each set of parameters.
    #[must_use]
    pub fn crawl(&self) -> BTreeMap<String, Reply> {
        let mut pages = BTreeMap::new();
        let mut seen = BTreeSet::new();
        let mut queue = VecDeque::from(["/".to_owned()]);
        while let Some(link) = queue.pop_front() {
            let url = Url::parse(&format!("{}{link}", self.origin)).expect("parse link");
            let is_action = url.path().starts_with("/actions/");
            let parameters = url
                .query_pairs()
                .map(|(key, value)| if is_action { key + "=" + value } else { key }.into_owned());
            if seen.insert((url.path().to_owned(), Vec::from_iter(parameters))) {
                let reply = self.get(&link);
                // Events also link to volumes that have been deleted.
                let is_gone = reply.status == 404 && url.path().starts_with("/volumes/");
                assert!(reply.status == 200 || is_gone, "{link}: {}: {}", reply.status, reply.body);
                queue.extend(reply.links());
                pages.insert(link, reply);
                assert!(pages.len() <= PAGES_MAX, "too many pages: {:?}", pages.keys());
            }
        }
        pages
    }
}
