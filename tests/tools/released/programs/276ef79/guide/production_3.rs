fn example() {
    use kontiki::tls::Tls;
    use kontiki_transport_tcp::Tcp;

    let tls = Tls::new("flags", "/etc/flags/tls");
    let transport = Tcp::listen("0.0.0.0:4647").advertise("db-1:4647").tls(tls.clone());
}
