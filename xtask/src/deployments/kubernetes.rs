//! Starts a control plane for `examples/flags/tests/control_plane.rs`.

use serde_json::json;

use super::{command, directory, install, isolated, programs, spawn, until};
use crate::project::write;
use crate::steps::{OPTIMIZED, cargo, cargo_command, output, run};

pub(crate) fn check() -> Result<(), String> {
    isolated("kubernetes", prepare, test)
}

fn prepare() -> Result<(), String> {
    install("kube-apiserver", "etcd kubernetes-client kubernetes-server openssl")?;
    cargo(&format!("build --quiet {OPTIMIZED} {TEST} --bin kontiki"))
}

fn test() -> Result<(), String> {
    let cluster = json!({"server": "https://127.0.0.1:6443", "insecure-skip-tls-verify": true});
    let config = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": cluster}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
        "users": [{"name": "test", "user": {"token": "dummy"}}],
    });
    write(&directory()?.join("config"), &config.to_string())?;
    write(&directory()?.join("tokens"), "dummy,test,test,system:masters\n")?;
    output(&mut command("openssl genrsa -out key")?)?;
    spawn("etcd.log", &mut command("etcd")?)?;
    spawn("api.log", &mut command(API_SERVER)?)?;
    until(|| output(&mut command("kubectl --kubeconfig=config get --raw /readyz")?))?;
    spawn("controllers.log", &mut command(CONTROLLERS)?)?;
    let (program, run_directory) = (programs()?.join("bin/kubectl"), directory()?);
    let kubectl =
        format!("{program:?} --kubeconfig={run_directory:?}/config --cache-dir={run_directory:?}");
    run(cargo_command(&format!("test --offline {OPTIMIZED} {TEST} -- rollouts --nocapture"))
        .env("TEST_KUBECTL", kubectl))
}

const TEST: &str = "--test control_plane";
const API_SERVER: &str = "kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=.
    --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none
    --token-auth-file=tokens --service-account-issuer=test --service-account-key-file=key
    --service-account-signing-key-file=key";
const CONTROLLERS: &str = "kube-controller-manager --kubeconfig=config --leader-elect=false
    --secure-port=0 --controllers=statefulset,disruption,serviceaccount,pvc-protection";
