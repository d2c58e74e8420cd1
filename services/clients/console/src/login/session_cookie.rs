//! The cookie that identifies a session.

use std::time::Duration;

use axum::http::HeaderMap;
use axum::http::header::{COOKIE, HOST};
use axum::http::uri::Authority;
use cookie::{Cookie, SameSite};

pub(super) struct SessionCookie {
    is_secure: bool,
}

impl SessionCookie {
    pub(super) fn new(origins: &[String]) -> Self {
        Self { is_secure: origins.iter().any(|origin| origin.starts_with("https:")) }
    }

    /// Browsers share cookies between the ports of a host, so each port needs a name of its own. It is the port that
    /// the browser sees, because two SSH tunnels can lead to consoles that listen on the same one. The prefix `__Host-`
    /// keeps other hosts of the domain from setting the cookie.
    fn name(&self, request: &HeaderMap) -> String {
        let prefix = if self.is_secure { "__Host-" } else { "" };
        let host = request.get(HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
        match host.and_then(|host| host.port_u16()) {
            Some(port) => format!("{prefix}ashlar-session-{port}"),
            None => format!("{prefix}ashlar-session"),
        }
    }

    pub(super) fn read(&self, request: &HeaderMap) -> Option<String> {
        let name = self.name(request);
        // The cookies of other applications on this host need not be ASCII.
        request.get_all(COOKIE).iter().find_map(|header| {
            let header = String::from_utf8_lossy(header.as_bytes());
            let cookie = Cookie::split_parse(&*header).flatten().find(|cookie| cookie.name() == name)?;
            Some(cookie.value().to_owned())
        })
    }

    /// With `SameSite=Strict`, a link from an alert to a volume's page would find no session.
    fn build(&self, request: &HeaderMap, value: &str) -> Cookie<'static> {
        let cookie = Cookie::build((self.name(request), value.to_owned()));
        cookie.path("/").http_only(true).same_site(SameSite::Lax).secure(self.is_secure).build()
    }

    /// Returns the `Set-Cookie` header that starts a session. Without a lifetime, the browser keeps it until it exits.
    pub(super) fn set(&self, request: &HeaderMap, value: &str, lifetime: Option<Duration>) -> String {
        let mut cookie = self.build(request, value);
        cookie.set_max_age(lifetime.and_then(|lifetime| cookie::time::Duration::try_from(lifetime).ok()));
        cookie.to_string()
    }

    /// Returns the `Set-Cookie` header that deletes the cookie.
    pub(super) fn clear(&self, request: &HeaderMap) -> String {
        let mut cookie = self.build(request, "");
        cookie.make_removal();
        cookie.to_string()
    }
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    fn request(host: &'static str) -> HeaderMap {
        let cookies = b"name=\xff; broken; ashlar-session-4481=other; ashlar-session-4480=own";
        let cookies = HeaderValue::from_bytes(cookies).expect("valid header");
        HeaderMap::from_iter([(HOST, HeaderValue::from_static(host)), (COOKIE, cookies)])
    }

    #[test]
    fn cookie_is_hidden_from_scripts_and_secure_with_tls() {
        let plain =
            SessionCookie::new(&["http://[::1]:4480".to_owned()]).set(&request("[::1]:4480"), "s", None);
        assert_eq!(plain, "ashlar-session-4480=s; HttpOnly; SameSite=Lax; Path=/");
        let secure = SessionCookie::new(&["https://a".to_owned()]).set(
            &request("a"),
            "s",
            Some(Duration::from_mins(1)),
        );
        assert_eq!(secure, "__Host-ashlar-session=s; HttpOnly; SameSite=Lax; Secure; Path=/; Max-Age=60");
    }

    #[test]
    fn cookie_is_found_among_those_of_other_ports_and_applications() {
        let cookie = SessionCookie::new(&[]);
        assert_eq!(cookie.read(&request("localhost:4480")).as_deref(), Some("own"));
        assert_eq!(cookie.read(&request("localhost:4482")), None);
    }
}
