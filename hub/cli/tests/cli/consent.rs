//! Consent to commands, in `forge dev` and on request.

use super::*;

#[test]
fn dev_hub_runs_a_task_on_the_whole_machine_while_its_project_consents() {
    let home = Home::new();
    let data = home.path("dev");
    let mut dev = home.start(&["dev", "--sandbox=auto", "--listen", "127.0.0.1:0", "--data", &data, "-o", "json"]);
    let project = dev.line()["project"].as_str().expect("a dev hub has a project").to_owned();
    let cpus = std::thread::available_parallelism().expect("the number of CPUs").to_string();
    let run = ["run", "--cpus", &cpus, "--", "true"];
    home.run(&run).with(0);

    let allowed = home.json(&["project", "show", "demo"])["allowed_providers"].clone();
    let provider = allowed[0].as_str().expect("a provider is allowed");
    assert_eq!(home.json(&["project", "set", "demo", "--disallow-provider", "dev 1"])["allowed_providers"], json!([]));
    home.run(&run).and_error("forge project set demo --allow-provider 'dev 1'");
    assert_eq!(home.json(&["project", "set", &project, "--allow-provider", provider])["allowed_providers"], allowed);
}
