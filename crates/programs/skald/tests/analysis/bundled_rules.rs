//! The queries of the alerts in `deploy/rules`, on lines that are recorded from Airflow 2.11 and 3.4, and from MLflow 3.19.

use serde_json::{Value, json};
use skald_model::time::{MINUTE, SECOND};

use super::url;
use crate::support::{Server, now};

const AIRFLOW: &str = include_str!("../../../../../deploy/rules/airflow.yaml");
const MLFLOW: &str = include_str!("../../../../../deploy/rules/mlflow.yaml");

/// Returns `true` if the query of `alert` in the rule file `rules` has a result at `time`.
fn holds(server: &Server, rules: &str, alert: &str, time: i64) -> bool {
    let file: Value = skald_config::yaml::from_str(rules).unwrap();
    let rule = file["groups"][0]["rules"].as_array().unwrap().iter().find(|rule| rule["alert"] == alert);
    let query = rule.unwrap()["expr"].as_str().unwrap();
    let response =
        server.get_json(&url("/loki/api/v1/query", &[("query", query), ("time", &time.to_string())]));
    !response["data"]["result"].as_array().unwrap().is_empty()
}

/// Checks that `alert` holds after five minutes of any line of `errors`, and of no line of `healthy`.
fn assert_tells_apart(rules: &str, alert: &str, labels: &Value, errors: &str, healthy: &str) {
    let (_dir, server) = Server::start_temp(&[]);
    let errors = errors.lines().map(|line| (line, true));
    let healthy = healthy.lines().map(|line| (line, false));

    let mut start = now() - 90 * MINUTE;
    for (line, is_error) in errors.chain(healthy) {
        server.push_lines(labels, start, SECOND / 2, [line; 600]);
        assert_eq!(holds(&server, rules, alert, start + 5 * MINUTE), is_error, "{line}");
        assert!(!holds(&server, rules, alert, start + 10 * MINUTE), "{line}");
        start += 10 * MINUTE;
    }
}

#[test]
fn high_error_rate_knows_each_format_of_airflow() {
    let labels = json!({"namespace": "airflow", "app": "airflow"});
    let errors = include_str!("bundled_rules/airflow_errors.log");
    let healthy = include_str!("bundled_rules/airflow_healthy.log");
    assert_tells_apart(AIRFLOW, "HighErrorRate", &labels, errors, healthy);
}

#[test]
fn mlflow_server_errors_knows_uvicorn_and_gunicorn() {
    let labels = json!({"namespace": "ml-platform", "app": "mlflow"});
    let errors = include_str!("bundled_rules/mlflow_errors.log");
    let healthy = include_str!("bundled_rules/mlflow_healthy.log");
    assert_tells_apart(MLFLOW, "MLflowServerErrors", &labels, errors, healthy);
}

#[test]
fn airflow_is_silent_only_after_it_has_logged() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = now() - 30 * MINUTE;
    let lines = include_str!("bundled_rules/airflow_healthy.log").lines();
    server.push_lines(&json!({"namespace": "airflow"}), start, SECOND, lines);

    let is_silent =
        [-1, 14, 16].map(|minutes| holds(&server, AIRFLOW, "AirflowSilent", start + minutes * MINUTE));
    assert_eq!(is_silent, [false, false, true]);
}
