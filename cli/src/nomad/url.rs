//! Parses the URL of a server, which may contain a password.

use http::Uri;
use percent_encoding::percent_decode_str;

/// The server in a URL.
pub(super) struct Server {
    pub(super) is_https: bool,
    /// The value of the `Host` header: the host, and the port if the URL contains it.
    pub(super) host: String,
    /// The host and the port.
    pub(super) address: String,
    /// The decoded `USER:PASSWORD` before the host.
    pub(super) login: Option<Vec<u8>>,
}

impl Server {
    pub(super) fn parse(url: &str) -> Result<Self, String> {
        // Remove the login first, so that neither an error nor the address can contain it.
        let (url, login) = split_login(url);
        if login.is_some_and(|login| login.contains(['/', '?', '#'])) {
            // These characters end the host, so the text after `@` may be a part of the path.
            return Err(format!("the login for {url} must use %2F, %3F and %23 for /, ? and #"));
        }

        let invalid = || format!("{url} is not an http:// or https:// address");
        let uri: Uri = url.parse().map_err(|_| invalid())?;
        let (is_https, default_port) = match uri.scheme_str() {
            Some("http") => (false, 80),
            Some("https") => (true, 443),
            _ => return Err(invalid()),
        };
        if uri.path() != "/" || uri.query().is_some() {
            return Err(format!("{url} may only contain a host and a port"));
        }

        let host = uri.host().filter(|host| !host.is_empty()).ok_or_else(invalid)?;
        // `Uri` treats an invalid port like a missing one. The request, with its secret token,
        // would then go to the default port. So reject any text after the host that is not a port.
        let authority = uri.authority().ok_or_else(invalid)?.as_str();
        if uri.port().is_none() && authority.trim_end_matches(':') != host {
            return Err(format!("{url} has an invalid port"));
        }

        let address = format!("{host}:{}", uri.port_u16().unwrap_or(default_port));
        let host = match uri.port() {
            Some(port) => format!("{host}:{port}"),
            None => host.to_owned(),
        };
        let login = login.map(|login| percent_decode_str(login).collect());
        Ok(Self { is_https, host, address, login })
    }
}

/// Returns the URL without its login, and the login. This also works for an invalid URL.
pub(crate) fn split_login(url: &str) -> (String, Option<&str>) {
    let Some((before, host_and_path)) = url.rsplit_once('@') else {
        return (url.to_owned(), None);
    };
    match before.split_once("://") {
        Some((scheme, login)) => (format!("{scheme}://{host_and_path}"), Some(login)),
        None => (host_and_path.to_owned(), Some(before)),
    }
}

#[cfg(test)]
mod tests {
    use super::Server;

    #[test]
    fn invalid_port_is_not_replaced_by_the_default() {
        for url in ["http://flags:99999", "https://[::1]:46x6"] {
            assert!(Server::parse(url).is_err(), "{url}");
        }
    }

    #[test]
    fn ports_of_addresses_are_optional() {
        let server = |url| Server::parse(url).map(|server| (server.is_https, server.address));
        for (url, is_https, address) in [
            ("http://flags.example.com", false, "flags.example.com:80"),
            ("https://flags.example.com/", true, "flags.example.com:443"),
            ("http://[::1]:4646", false, "[::1]:4646"),
            ("https://[::1]", true, "[::1]:443"),
        ] {
            assert_eq!(server(url), Ok((is_https, address.to_owned())), "{url}");
        }
        for url in ["127.0.0.1:4646", "flags", "ftp://flags", "http://flags/api", "http://"] {
            assert!(server(url).is_err(), "{url}");
        }
    }

    #[test]
    fn login_is_decoded_and_no_part_of_the_host() {
        let server = Server::parse("http://me:p@ss%2F%C3%A4@flags:1").unwrap();
        assert_eq!(server.login.unwrap(), "me:p@ss/ä".as_bytes());
        assert_eq!([server.host, server.address], ["flags:1", "flags:1"]);
    }

    #[test]
    fn no_error_contains_the_password() {
        for url in [
            "me:1234@flags",
            "ftp://me:1234@flags",
            "http://me:1234@flags/nomad",
            "http://me:1234@flags:x",
            "http://me:1234#5@flags",
            "http://me:1234/5@flags",
            "http://me:1234@",
        ] {
            let error = Server::parse(url).err().unwrap();
            assert!(!error.contains("1234"), "{error}");
        }
    }
}
