//! `monitoring`: promtool accepts the metrics and the alert rules, and a real Prometheus scrapes
//! `lunfs metrics`, answers every query of the dashboard, and raises the alerts of a takeover.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use xtask::{root, shell, tools};

use super::{Load, Process, create_disks, serve};
use crate::prove::world::World;
use crate::prove::{Measurement, Params, TIMEOUT, wait_until};

/// Grafana's variables, and their values here.
const VARIABLES: [(&str, &str); 4] =
    [("$instance", ".*"), ("$mountpoint", ".*"), ("$__rate_interval", "5m"), ("$__range", "1h")];
/// The alerts of a host that was killed and taken over.
const EXPECTED_ALERTS: [&str; 2] = ["LunfsCritical", "LunfsTakeover"];

fn shipped(name: &str) -> PathBuf {
    root().join("packaging/monitoring").join(name)
}

/// Runs two hosts under Prometheus, and kills one.
pub fn run(params: &Params) -> Result<Measurement> {
    let alerts = test_rules()?;
    let mut world = World::new("monitoring", params.is_slice)?;
    world.format_image("8G")?;
    let (a, mut b) = (world.mount("a")?, world.mount("b")?);
    create_disks(&world, &a)?;
    let loads = [Load::start(&a, "vms/db.raw", 1)?, Load::start(&b, "vms/web1.raw", 2)?];
    let (_metrics, url) = serve(&world, "metrics", &[&a, &b])?;
    let target = url.trim_start_matches("http://").trim_end_matches("/metrics");
    lint(&world, target)?;
    let prometheus = Prometheus::start(&world, target)?;
    prometheus.wait_for("count(count_over_time(lunfs_takeovers_total[1m]) > 3) == 2")?;
    let early = prometheus.query("ALERTS")?;
    ensure!(early.is_empty(), "a healthy volume raises alerts: {early:?}");
    b.kill();
    prometheus.wait_for(r#"lunfs_mount_state{state="dead"} == 1"#)?;
    prometheus
        .wait_for(r#"ALERTS{alertname="LunfsCritical",code="dead_mount",alertstate="firing"}"#)?;
    let raised = prometheus.query("ALERTS")?;
    let raised: BTreeSet<_> =
        raised.iter().filter_map(|it| it["metric"]["alertname"].as_str()).collect();
    ensure!(raised == EXPECTED_ALERTS.into(), "the alerts are {raised:?}");
    let queries = query_dashboard(&prometheus)?;
    ensure!(prometheus.query("min_over_time(up[1h]) < 1")?.is_empty(), "a scrape has failed");
    drop((prometheus, loads));
    world.clear_mount(&b)?;
    world.unmount(a)?;
    world.done();
    Ok(Measurement {
        measured: format!(
            "{alerts} alerts pass their tests, {queries} queries of the dashboard have data, a \
             kill raises {}",
            EXPECTED_ALERTS.join(", ")
        ),
        bound: "all, and no other alert".into(),
        passed: true,
    })
}

/// Returns the number of alerts, each of which must fire in a test.
fn test_rules() -> Result<usize> {
    let (rules, tests) = (shipped("alerts.yml"), shipped("alerts-test.yml"));
    let promtool = tools::prometheus("promtool")?;
    shell::run(shell::command(&promtool, ["check", "rules"]).arg(&rules))?;
    shell::run(shell::command(&promtool, ["test", "rules"]).arg(&tests))?;
    let (rules, tests) = (fs::read_to_string(rules)?, fs::read_to_string(tests)?);
    let alerts: Vec<_> =
        rules.lines().filter_map(|it| it.trim().strip_prefix("- alert: ")).collect();
    let untested = alerts.iter().find(|alert| !tests.contains(&format!("alertname=\"{alert}\"")));
    ensure!(untested.is_none(), "no test raises {untested:?}");
    Ok(alerts.len())
}

fn lint(world: &World, target: &str) -> Result<()> {
    let exposition = world.path("metrics.txt");
    fs::write(&exposition, get(target, "/metrics")?)?;
    let mut promtool = shell::command(tools::prometheus("promtool")?, ["check", "metrics"]);
    shell::run(promtool.stdin(File::open(exposition)?))
}

/// Returns the number of queries, each of which must have a result that is a number.
fn query_dashboard(prometheus: &Prometheus) -> Result<usize> {
    let dashboard: Value = serde_json::from_str(&fs::read_to_string(shipped("dashboard.json"))?)?;
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let mut queries = list(&dashboard["annotations"]["list"]);
    queries.extend(list(&dashboard["panels"]).iter().flat_map(|panel| list(&panel["targets"])));
    for query in &queries {
        let query = query["expr"].as_str().context("a query without an expression")?.to_owned();
        let query = VARIABLES.iter().fold(query, |query, (name, value)| query.replace(name, value));
        let results = prometheus.query(&query)?;
        ensure!(results.iter().any(|it| it["value"][1] != "NaN"), "no data: {query}");
    }
    Ok(queries.len())
}

struct Prometheus {
    _process: Process,
    address: String,
}

impl Prometheus {
    fn start(world: &World, target: &str) -> Result<Prometheus> {
        let targets = json!({ "targets": [target] });
        let config = json!({
            "global": { "scrape_interval": "2s", "evaluation_interval": "2s" },
            "rule_files": [shipped("alerts.yml")],
            "scrape_configs": [{ "job_name": "lunfs", "static_configs": [targets] }],
        });
        fs::write(world.path("prometheus.yml"), config.to_string())?;
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
        let options = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"];
        let mut command = shell::command(tools::prometheus("prometheus")?, options);
        command.arg(format!("--web.listen-address={address}")).current_dir(world.path(""));
        command.stderr(File::create(world.path("logs/prometheus"))?);
        let prometheus = Prometheus { _process: Process(command.spawn()?), address };
        wait_until("Prometheus", || Ok(get(&prometheus.address, "/-/ready").is_ok()))?;
        Ok(prometheus)
    }

    fn query(&self, query: &str) -> Result<Vec<Value>> {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let reply = get(&self.address, &format!("/api/v1/query?query={encoded}"));
        let mut reply: Value = serde_json::from_str(&reply.context(query.to_owned())?)?;
        Ok(serde_json::from_value(reply["data"]["result"].take())?)
    }

    fn wait_for(&self, query: &str) -> Result<Duration> {
        wait_until(query, || {
            std::thread::sleep(Duration::from_millis(500));
            Ok(!self.query(query)?.is_empty())
        })
    }
}

/// The body of a successful response. HTTP/1.0 has no chunks.
fn get(address: &str, path: &str) -> Result<String> {
    let (mut stream, mut response) = (TcpStream::connect(address)?, String::new());
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
    stream.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").context("not HTTP")?;
    ensure!(head.split(' ').nth(1) == Some("200"), "{response}");
    Ok(body.to_owned())
}
