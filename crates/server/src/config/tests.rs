use super::*;

fn config() -> ServerConfig {
    load_with("primary_timeout", "1s").expect("a configuration")
}

fn load_with(name: &str, text: &str) -> Result<ServerConfig, ConfigErrors> {
    let members = "a=127.0.0.1:7401,b=127.0.0.1:7402,c=127.0.0.1:7403";
    let base = [("name", "a"), ("data_dir", "data"), ("peer_listen", "127.0.0.1:7401"), ("initial_cluster", members)];
    let flags = base.into_iter().chain([(name, text)]).map(|(name, text)| (name.to_owned(), text.to_owned()));
    load(Sources { flags: flags.collect(), ..Sources::default() })
}

fn error_after(change: impl FnOnce(&mut ServerConfig)) -> String {
    let mut config = config();
    change(&mut config);
    config.check().expect_err("an error").to_string()
}

#[test]
fn a_valid_configuration_passes() {
    assert_eq!(config().check(), Ok(()));
    let alone = ServerConfig { initial_cluster: Vec::new(), ..config() };
    assert_eq!(alone.check(), Ok(()));
}

#[test]
fn addresses_may_be_urls_as_in_etcd() {
    let members = load_with("initial_cluster", "a=http://127.0.0.1:7401, b = http://b:7500/").expect("valid");
    assert_eq!((members.peer_advertise.as_str(), members.initial_cluster[1].1.as_str()), ("127.0.0.1:7401", "b:7500"));
    for name in ["listen", "advertise"] {
        assert_eq!(load_with(name, "http://node-1:7400").expect("valid").advertise, "node-1:7400");
        assert!(load_with(name, "https://node-1:7400").is_err_and(|errors| errors.to_string().contains("TLS")));
    }
}

#[test]
fn the_url_of_the_etcd_port_has_a_host_that_clients_can_reach() {
    let url = |listen: &str| load_with("etcd_listen", listen).expect("valid").etcd_url();
    assert_eq!([url("http://10.0.0.1:2379"), url(":2379")], ["http://10.0.0.1:2379", "http://127.0.0.1:2379"]);
    assert_eq!(config().etcd_url(), "");
    let plain = load_with("etcd_listen", "a:2379").expect("valid");
    assert_eq!(ServerConfig { tls_mode: Some(TlsMode::Require), ..plain.clone() }.etcd_url(), "https://a:2379");
    let any = ServerConfig { etcd_advertise: "0.0.0.0:2379".to_owned(), ..plain };
    assert!(any.check().is_err_and(|error| error.to_string().ends_with("set --etcd-advertise host:port")));
    assert!(load_with("etcd_advertise", "a:2379").is_err_and(|error| error.to_string().contains("add etcd_listen")));
}

#[test]
fn an_unreachable_advertised_address_is_refused() {
    let message = error_after(|c| c.advertise = "0.0.0.0:7401".to_owned());
    assert!(message.contains("set --advertise"), "{message}");
    let message = error_after(|c| c.peer_advertise = "[::]:7401".to_owned());
    assert!(message.contains("set --peer-advertise"), "{message}");
    let message = error_after(|c| c.advertise = "127.0.0.1:0".to_owned());
    assert!(message.contains("host:port"), "{message}");
}

#[test]
fn a_node_must_be_in_its_own_initial_cluster() {
    let message = error_after(|c| c.name = "d".parse().expect("a name"));
    assert!(message.contains("a, b, c") && message.contains("d=127.0.0.1:7401"), "{message}");
    let message = error_after(|c| c.peer_advertise = "127.0.0.1:7409".to_owned());
    assert!(message.contains("has a at 127.0.0.1:7401") && message.contains("127.0.0.1:7409"), "{message}");
}

#[test]
fn duplicate_names_and_addresses_are_refused() {
    let message = error_after(|c| c.initial_cluster[2].0 = "B".parse().expect("a name"));
    assert!(message.contains("name B twice"), "{message}");
    let message = error_after(|c| c.initial_cluster[2].1 = "127.0.0.1:7402".to_owned());
    assert!(message.contains("address 127.0.0.1:7402 twice"), "{message}");
}

#[test]
fn a_standby_of_an_archive_is_no_member() {
    let url = || Some("file:///mnt/backups".parse().expect("a URL"));
    let message = error_after(|c| c.standby_of = url());
    assert!(message.contains("standby_of and initial_cluster"), "{message}");
    let message = error_after(|c| {
        c.initial_cluster.clear();
        (c.standby_of, c.join) = (url(), vec!["h:1".to_owned()]);
    });
    assert!(message.contains("standby_of and join"), "{message}");
    let message = error_after(|c| c.system_id = Some(understudy_types::SystemId::new(7)));
    assert!(message.contains("without standby_of"), "{message}");
    let error = load_with("standby_of", "ftp://host/backups").expect_err("no URL").to_string();
    assert!(error.contains("standby_of") && error.contains("file:///DIRECTORY"), "{error}");
}

#[test]
fn the_commands_of_a_standby_need_an_archive_and_a_shell() {
    let error = |name, text| load_with(name, text).expect_err("an error").to_string();
    for name in ["restore_command", "archive_cleanup_command"] {
        assert!(error(name, "true").contains(&format!("{name} is given without standby_of")));
    }
    assert!(error("absent_exit_codes", "23, 24").contains("without restore_command"));
    assert!(error("absent_exit_codes", "23,127").contains("1 to 125"));
    let message = error_after(|c| {
        c.initial_cluster.clear();
        c.standby_of = Some("file:///mnt/backups".parse().expect("a URL"));
        (c.restore_command, c.allow_shell_commands) = (Some("true".to_owned()), Some(false));
    });
    assert!(message.contains("allow_shell_commands is false"), "{message}");
}

#[test]
fn too_many_members_are_refused() {
    let message = error_after(|c| {
        c.initial_cluster = (0..=MEMBERS_MAX).map(|i| parse_member(&format!("n{i}=h{i}:7400")).expect("one")).collect();
    });
    assert!(message.contains("65 members"), "{message}");
}

#[test]
fn a_primary_timeout_out_of_bounds_is_refused() {
    for text in ["499ms", "3600001ms"] {
        let error = load_with("primary_timeout", text).expect_err("an error").to_string();
        assert!(error.contains(text) && error.contains("500ms to 1h"), "{error}");
    }
}

#[test]
fn a_malformed_member_is_refused() {
    for bad in ["", "a", "a=", "=h:1", "a=h", "-=h:1", "a b=h:1"] {
        let message = parse_member(bad).expect_err(bad).to_string();
        assert!(message.contains("host:port"), "{message}");
    }
}

#[test]
fn a_very_long_address_is_truncated_in_the_error() {
    let long = "a".repeat(4 << 20);
    for text in [&long, &format!("{long}:7400"), &format!("node-1:{}7400", "0".repeat(4 << 20))] {
        let error = parse_address("the address of the new node", text).expect_err("an error").to_string();
        assert!(error.len() < 300 && error.contains("must be host:port"), "{} bytes", error.len());
    }
    let error = parse_member(&long).expect_err("an error").to_string();
    assert!(error.len() < 300, "{} bytes", error.len());
}
