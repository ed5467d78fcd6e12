//! Consent to commands, in `forge dev` and on request.

use super::*;

#[test]
fn dev_hub_gives_a_task_the_whole_machine_and_has_a_second_agent_only_for_verification() {
    let home = Home::new();
    let data = home.path("dev");
    let mut dev = home.start(&["dev", "--sandbox=auto", "--listen", "127.0.0.1:0", "--data", &data, "-o", "json"]);
    let project = dev.line()["project"].as_str().expect("a dev hub has a project").to_owned();
    let cpus = std::thread::available_parallelism().expect("the number of CPUs").to_string();
    let run = ["run", "--cpus", &cpus, "--", "true"];
    home.run(&run).with(0);
    home.run(&["run", "--verify", "critical", "--each", "n=1..2", "--", "echo", "{n}"]).with(0);
    home.wait_for(&["job", "show", "last"], "two checks", |job| job["result"]["verification"]["spot_checked"] == 2);

    let allowed = home.json(&["project", "show", "demo"])["allowed_providers"].clone();
    let provider = allowed[0].as_str().expect("a provider is allowed");
    let changed = home.json(&["project", "set", "demo", "--disallow-provider", "dev 1"]);
    assert_eq!(changed["allowed_providers"], json!(allowed.as_array().expect("a list")[1..]));
    home.run(&["run", "--", "true"]).and_error("forge project set demo --allow-provider 'dev 1'");
    assert_eq!(home.json(&["project", "set", &project, "--allow-provider", provider])["allowed_providers"], allowed);
}
