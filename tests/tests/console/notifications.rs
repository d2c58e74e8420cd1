//! The receivers of notifications, and their forms.

use std::fs;

use ashlar_tests::cluster::Cluster;
use ashlar_tests::console::Console;
use ashlar_tests::ports::free_port;

use super::fixture::{assert_hidden, button, refusal, run, run_shown};
use crate::cluster::notifications::{Server, self_signed};

const SECRET: &str = "Zq7-hush-Lm2";

#[test]
fn receivers_are_tested_listed_and_removed_without_showing_their_secrets() {
    let cluster = Cluster::start(1);
    let console = Console::local(&cluster.nodes[0]);
    let user = console.log_in(&console.link());
    let mail_form = button(&user, "/notifications", "add-receiver");
    let webhook_form = button(&user, &mail_form, "add-receiver?kind=webhook");

    let unreachable = format!("http://{}/{SECRET}", free_port().expect("reserve port"));
    let failed =
        refusal(&console, &user, &webhook_form, &[("name", "chat"), ("secret-url", &unreachable)], 409);
    assert!(failed.contains("failed to send the test"), "{failed}");
    assert!(user.get("/notifications").body.contains("No receivers"));
    let webhook = Server::webhook();
    let url = format!("http://{}/{SECRET}", webhook.address);
    let inputs = [("name", "chat"), ("secret-url", &url)];
    let mut pages = vec![failed, user.submit(&webhook_form, &inputs).body];
    webhook.wait_for(&[&format!("POST /{SECRET} ")]);
    pages.push(refusal(&console, &user, &webhook_form, &inputs, 422));

    let (certificate, tls) = self_signed();
    let mail = Server::mail(tls);
    let server = format!("smtp://localhost:{}", mail.address.port());
    let inputs = [
        ("name", "admin"),
        ("to", "ops@example.com"),
        ("server", &server),
        ("user", "ashlar@example.com"),
        ("secret-password", SECRET),
        ("ca", &certificate),
    ];
    let with_login = format!("smtp://ashlar:{SECRET}@localhost");
    pages.push(refusal(
        &console,
        &user,
        &mail_form,
        &[&inputs[..], &[("server", &with_login)]].concat(),
        422,
    ));
    let list = user.submit(&mail_form, &inputs).body;
    mail.wait_for(&["encrypted\n", "AUTH PLAIN", "RCPT TO:<ops@example.com>"]);
    assert!(list.contains("id=\"receiver-admin\"") && list.contains("id=\"receiver-chat\""), "{list}");
    assert_hidden(&cluster, &console, &user, pages, &[SECRET]);

    user.submit(&button(&user, "/notifications", "remove-receiver"), &[("confirm", "admin")]);
    run_shown(&cluster, &user, "remove-receiver?receiver=chat", "remove chat");
    assert!(run(&cluster, "notification list").contains("no receivers"));
    fs::write(cluster.nodes[0].directory().join("webhook.txt"), &url).expect("write file");
    run_shown(&cluster, &user, "add-receiver?kind=webhook&name=chat", "--webhook-file");
    run_shown(&cluster, &user, &format!("add-receiver?name=admin&to=root&server={server}"), "--mail root");
}

#[test]
fn secret_in_a_field_that_is_not_meant_for_one_is_refused() {
    let cluster = Cluster::start(1);
    let (certificate, _) = self_signed();
    let both = format!("{certificate}-----BEGIN PRIVATE KEY-----\n{SECRET}\n-----END PRIVATE KEY-----\n");
    let file = cluster.nodes[0].directory().join("both.pem");
    fs::write(&file, &both).expect("write file");
    for line in [
        "backup target add offsite s3://bucket --endpoint https://127.0.0.1:1",
        "notification add admin --mail root --server smtp://127.0.0.1:1",
    ] {
        let output = cluster.command(&Vec::from_iter(line.split(' '))).arg("--ca-file").arg(&file).output();
        let error = String::from_utf8_lossy(&output.expect("run command").stderr).into_owned();
        assert!(error.contains("contains a private key"), "{line}: {error}");
    }

    let console = Console::local(&cluster.nodes[0]);
    let user = console.log_in(&console.link());
    let with_login = format!("ashlar:{SECRET}@localhost");
    for misplaced in [("ca", both.as_str()), ("server", &with_login)] {
        let inputs = [("name", "admin"), ("to", "root"), misplaced];
        let page = refusal(&console, &user, "/actions/add-receiver", &inputs, 422);
        assert!(page.contains("must not contain") && !page.contains(SECRET), "{page}");
    }
}
