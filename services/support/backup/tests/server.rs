//! An HTTP server whose replies a test writes.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

/// A request whose body has not been read yet.
pub(crate) struct Exchange {
    /// Such as `GET /bucket/key`.
    pub(crate) line: String,
    /// The number of requests before this one.
    pub(crate) number: usize,
    headers: BTreeMap<String, String>,
    pub(crate) stream: BufReader<TcpStream>,
}

impl Exchange {
    /// Returns an empty text for a missing header.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    pub(crate) fn read_body(&mut self) -> io::Result<Vec<u8>> {
        let mut body = vec![0; self.header("content-length").parse().unwrap_or(0)];
        self.stream.read_exact(&mut body)?;
        Ok(body)
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.get_mut().write_all(bytes)
    }

    /// Each of `headers` must end in CRLF.
    pub(crate) fn begin(&mut self, status: u16, headers: &str) -> io::Result<()> {
        self.write(format!("HTTP/1.1 {status} X\r\nConnection: close\r\n{headers}\r\n").as_bytes())
    }

    pub(crate) fn reply(&mut self, status: u16, body: impl AsRef<[u8]>) -> io::Result<()> {
        let body = body.as_ref();
        self.begin(status, &format!("ETag: \"1\"\r\nContent-Length: {}\r\n", body.len()))?;
        self.write(body)
    }

    pub(crate) fn refuse(&mut self, status: u16, code: &str, message: &str) -> io::Result<()> {
        self.reply(status, format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>"))
    }

    /// Waits until the client closes the connection.
    pub(crate) fn hang(&mut self) -> io::Result<()> {
        io::copy(&mut self.stream, &mut io::sink()).map(drop)
    }
}

fn receive(stream: TcpStream, log: &Mutex<Vec<String>>) -> io::Result<Exchange> {
    let mut stream = BufReader::new(stream);
    let mut lines = (&mut stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let line = lines.next().ok_or(io::ErrorKind::UnexpectedEof)?.replace(" HTTP/1.1", "");
    let parse =
        |line: String| line.split_once(": ").map(|(name, value)| (name.to_lowercase(), value.to_owned()));
    let headers = lines.filter_map(parse).collect();
    let mut log = log.lock().expect("lock log");
    let number = log.len();
    log.push(line.clone());
    Ok(Exchange { line, number, headers, stream })
}

/// Runs until the test process ends.
pub(crate) struct Server {
    pub(crate) port: u16,
    log: Arc<Mutex<Vec<String>>>,
}

impl Server {
    pub(crate) fn start(handle: impl Fn(&mut Exchange) -> io::Result<()> + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind port");
        let port = listener.local_addr().expect("get port").port();
        let server = Self { port, log: Arc::default() };
        let log = Arc::clone(&server.log);
        let handle = Arc::new(handle);
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let log = Arc::clone(&log);
                let handle = Arc::clone(&handle);
                std::thread::spawn(move || handle(&mut receive(stream, &log)?));
            }
        });
        server
    }

    pub(crate) fn requests(&self) -> Vec<String> {
        self.log.lock().expect("lock log").clone()
    }
}
