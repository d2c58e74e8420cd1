//! The cookie that identifies a session.

use axum::http::HeaderMap;
use axum::http::header::COOKIE;
use cookie::{Cookie, SameSite};

pub(super) struct SessionCookie {
    name: String,
    is_secure: bool,
}

impl SessionCookie {
    /// Browsers share cookies between the ports of a host, so each port needs a name of its own. The prefix `__Host-`
    /// keeps other hosts of the domain from setting the cookie.
    pub(super) fn new(origins: &[String], port: u16) -> Self {
        let is_secure = origins.iter().any(|origin| origin.starts_with("https:"));
        let prefix = if is_secure { "__Host-" } else { "" };
        Self { name: format!("{prefix}ashlar-session-{port}"), is_secure }
    }

    pub(super) fn read(&self, headers: &HeaderMap) -> Option<String> {
        // The cookies of other applications on this host need not be ASCII.
        headers.get_all(COOKIE).iter().find_map(|header| {
            let header = String::from_utf8_lossy(header.as_bytes());
            let cookie = Cookie::split_parse(&*header).flatten().find(|cookie| cookie.name() == self.name)?;
            Some(cookie.value().to_owned())
        })
    }

    /// With `SameSite=Strict`, a link from an alert to a volume's page would find no session.
    fn build(&self, value: &str) -> Cookie<'static> {
        let cookie = Cookie::build((self.name.clone(), value.to_owned()));
        cookie.path("/").http_only(true).same_site(SameSite::Lax).secure(self.is_secure).build()
    }

    /// Returns the `Set-Cookie` header that starts a session.
    pub(super) fn set(&self, value: &str) -> String {
        self.build(value).to_string()
    }

    /// Returns the `Set-Cookie` header that deletes the cookie.
    pub(super) fn clear(&self) -> String {
        let mut cookie = self.build("");
        cookie.make_removal();
        cookie.to_string()
    }
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn cookie_is_hidden_from_scripts_and_secure_with_tls() {
        let header = |origin: &str| SessionCookie::new(&[origin.to_owned()], 4480).set("s");
        assert_eq!(header("http://127.0.0.1:4480"), "ashlar-session-4480=s; HttpOnly; SameSite=Lax; Path=/");
        assert_eq!(
            header("https://a"),
            "__Host-ashlar-session-4480=s; HttpOnly; SameSite=Lax; Secure; Path=/"
        );
    }

    #[test]
    fn cookie_is_found_among_those_of_other_applications() {
        let header = b"name=\xff; broken; ashlar-session-4481=other; ashlar-session-4480=own";
        let headers =
            HeaderMap::from_iter([(COOKIE, HeaderValue::from_bytes(header).expect("valid header"))]);
        assert_eq!(SessionCookie::new(&[], 4480).read(&headers).as_deref(), Some("own"));
        assert_eq!(SessionCookie::new(&[], 4482).read(&headers), None);
    }
}
