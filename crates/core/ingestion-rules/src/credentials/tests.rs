//! The keys are generated, so that this file has none that a scanner would report.

use proptest::prelude::*;

use super::*;
use crate::MASK;

const LETTERS: &str = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
const ALPHANUMERIC: &str = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789";
const BASE64: &str = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789+/";
const BASE64_URL: &str = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_";
const BASE32: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
const HEX: &str = "0123456789abcdef";

/// The usual variable of a key, its prefix, and the alphabet and length of its body.
const KEYS: [(&str, &str, &str, usize); 16] = [
    ("HF_TOKEN", "hf_", LETTERS, 34),
    ("WANDB_API_KEY", "", HEX, 40),
    ("WANDB_API_KEY", "local-", HEX, 40),
    ("AWS_ACCESS_KEY_ID", "AKIA", BASE32, 16),
    ("AWS_SECRET_ACCESS_KEY", "", BASE64, 40),
    ("AWS_SESSION_TOKEN", "Fwo", BASE64, 400),
    ("GOOGLE_API_KEY", "AIza", BASE64_URL, 35),
    ("AZURE_STORAGE_KEY", "", BASE64, 86),
    ("AZURE_CLIENT_SECRET", "abc8Q~", BASE64_URL, 34),
    ("OPENAI_API_KEY", "sk-proj-", BASE64_URL, 156),
    ("DATABRICKS_TOKEN", "dapi", HEX, 32),
    ("GITHUB_TOKEN", "ghp_", ALPHANUMERIC, 36),
    ("CI_JOB_TOKEN", "glpat-", BASE64_URL, 20),
    ("KAGGLE_KEY", "", HEX, 32),
    ("MLFLOW_TRACKING_TOKEN", "eyJhbGciOiJIUzI1NiJ9.eyJ", BASE64_URL, 80),
    ("MLFLOW_TRACKING_PASSWORD", "", ALPHANUMERIC, 24),
];

/// `NAME` stands for the variable, `name` for the same in lowercase, and `@` for the key.
const NOTATIONS: [&str; 25] = [
    "EnvVar{Name:NAME,Value:@,ValueFrom:nil,}",
    "- name: NAME\n  value: @",
    "(spark.executorEnv.NAME,@)",
    "NAME=@",
    "NAME_PROD=@",
    r#"{"name": ["@"]}"#,
    "map[Authorization:[Bearer @]]",
    "\x1b[32m'NAME'\x1b[0m: \x1b[32m'@'\x1b[0m",
    "│ NAME │ @ │",
    "<name>@</name>",
    "PATH=/bin\\nNAME=@\\nHOME=/root",
    "+ export NAME='@'",
    "level=info name=@ step=1",
    "\x1b[36mname\x1b[0m=\x1b[1m@\x1b[0m",
    r#"{"name": "@", "step": 1}"#,
    r#"{"msg":"config {\"name\":\"@\"}"}"#,
    r#"{"name":"NAME","value":"@"}"#,
    "environ({'NAME': '@', 'HOME': '/root'})",
    "[('NAME', b'@')]",
    "Namespace(name='@', lr=0.1)",
    "python train.py --name @ --epochs 3",
    "GET /v1/runs?name=@&page=2",
    "git clone https://ada:@@example.com/a.git",
    "Authorization: Bearer @",
    "  name ........ @",
];

#[test]
fn masks_keys_in_common_notations() {
    let mut random = fastrand::Rng::with_seed(1);
    let mut missed = Vec::new();
    let mut total = 0;
    for (name, prefix, alphabet, length) in KEYS.repeat(20) {
        let body: String =
            (0..length).map(|_| char::from(random.choice(alphabet.bytes()).unwrap())).collect();
        for notation in NOTATIONS {
            let notation =
                notation.replace("NAME", name).replace("name ", &format!("{} ", name.to_lowercase()));
            let notation = if notation.contains("value") {
                notation
            } else {
                notation.replace("name", &name.to_lowercase())
            };
            let line = notation.replacen('@', &format!("{prefix}{body}"), 1);

            total += 1;
            if mask(&line) != notation.replacen('@', MASK, 1) {
                missed.push(mask(&line));
            }
        }
    }
    assert!(missed.len() * 100 < total, "missed {} of {total}: {missed:#?}", missed.len());
}

#[test]
fn masks_passwords_and_keeps_their_surroundings() {
    let hex = "0123456789abcdef".repeat(3);
    let pem =
        format!("-----BEGIN {0}-----\\n{1}\\n{1}\\n-----END {0}-----", "PRIVATE KEY", "QUJD".repeat(16));
    for (line, expected) in [
        ("user=ada password=hunter2 db=runs", "user=ada password=@ db=runs"),
        ("PGPASSWORD=a,b;c&d psql", "PGPASSWORD=@ psql"),
        ("password: s3cr3t!", "password: @"),
        ("('DB_PASSWORD', 'q7Zt2-x9Lm2')", "('DB_PASSWORD', '@')"),
        ("{Name:DB_PASSWORD,Value:le,t mein,ValueFrom:nil,}", "{Name:DB_PASSWORD,Value:@,ValueFrom:nil,}"),
        (r"- name: DB_PASSWORD\n  value: a,b; c\n", r"- name: DB_PASSWORD\n  value: @\n"),
        ("<password>hunter2</password>", "<password>@</password>"),
        ("(spark.ssl.keyPassword,letmein)", "(spark.ssl.keyPassword,@)"),
        ("spark.ssl.keyPassword   hunter2", "spark.ssl.keyPassword   @"),
        ("Map(db.password -> hunter2, a -> b)", "Map(db.password -> @, a -> b)"),
        ("<name>db.password</name><value>hunter2</value>", "<name>db.password</name><value>@</value>"),
        ("Uid=ada;Pwd=/a,b&c;Encrypt=yes", "Uid=ada;Pwd=@;Encrypt=yes"),
        ("UID=ada;PWD={a;b}}c 1};APP=x", "UID=ada;PWD={@};APP=x"),
        (r#"{"password": 482913, "a": 1}"#, r#"{"password": "@", "a": 1}"#),
        (r#""{\"password\":482913}""#, r#""{\"password\":\"@\"}""#),
        ("{'DB_PASSWORD': 482913}", "{'DB_PASSWORD': @}"),
        (r#"{"password": "two \"words\"", "a": 1}"#, r#"{"password": "@", "a": 1}"#),
        (r#""{\"password\":\"a\\\"b c\"}""#, r#""{\"password\":\"@\"}""#),
        ("['mysql', '--password', 'open sesame']", "['mysql', '--password', '@']"),
        ("redis://:p@ss@cache:6379/0", "redis://:@@cache:6379/0"),
        ("Authorization: Basic YWRhOmh1bnRlcjI=", "Authorization: Basic @"),
        (&format!("wandb.login(key='{}')", &hex[..40]), "wandb.login(key='@')"),
        (&format!("https://a.example/b?sv=1&sig={hex}%3D&sp=r"), "https://a.example/b?sv=1&sig=@&sp=r"),
        (&format!("?X-Amz-Signature={hex}"), "?X-Amz-Signature=@"),
        (&pem, concat!("-----BEGIN PRIVATE", " KEY-----@-----END PRIVATE KEY-----")),
    ] {
        assert_eq!(mask(line), expected.replacen('@', MASK, 1));
    }
}

#[test]
fn leaves_what_only_resembles_a_credential() {
    for line in [
        "eos_token='<|end_of_text|>' max_tokens=4096 pad_token_id=128001 tokenizer=PreTrainedTokenizerFast",
        r#"{"key": "eval_accuracy", "value": 0.7123456789012345, "password": null}"#,
        "cache_key=3f9a1c0be47d5a6f8c21e90b7d4a3c55 next_token=3f9a1c0be47d5a6f8c21e90b7d4a3c55",
        "PWD=/srv/app OLDPWD=/tmp cd $(pwd) ;Pwd={password}; forward_pass=1234",
        "{Name:DB_PASSWORD,Value:,ValueFrom:&EnvVarSource{}} {Name:DB_PASSWORD Value: ValueFrom:0xc000}",
        "missing ['DB_PASSWORD', 'S3_HOST'] in login(password, user2); DB_PASSWORD not set",
        "GPG_KEY=A035C8C19219BA821ECEA86B64E628F8D684696D",
        r#"secret="default-token-x7k2p" token=/var/run/secrets/3f9a1c0be47d5a6f8c21e90b/token"#,
        "Created secret 457eb676-33da-42ec-9a8c-9293d545c337",
        "wandb: git commit 0123456789abcdef0123456789abcdef01234567",
        "Failed password for root; invalid password: account locked (using password: YES)",
        "    conn = connect(password=self.password, secret_key=config['key'], passwd=os.getenv('P'))",
        "ssl.key.password = null password=*** password=${PASSWORD} password= user=ada",
        r#"{"msg":"Enter password:","level":"info"} ['password', 'username'] -v /etc/passwd:/etc/passwd:ro"#,
        "docker://nginx:1.27@sha256:3f9a http://host:8080/users/ada@example.com spark://Scheduler@node:7077",
        "task-sk-learn-baseline-2024 sk-learn-baseline-training-2024 hf_transformers_version",
        "hf_AutoModelForTokenClassification",
        "postgres://db:5432/runs?user=ada@example.com; mkdir -p /data/runs; mysql --port 3306 -p runs",
        "Authorization: Bearer authentication failed",
    ] {
        assert_eq!(mask(line), line);
    }
}

#[test]
fn masks_what_only_a_phrase_gives_away() {
    for phrase in [
        "dial root:§@tcp(db:3306)/runs",
        "jdbc:oracle:thin:scott/§@db:1521/x",
        "postgres//ada:§@db/runs",
        "postgresql://ada:§@a/§@db:5432/runs",
        "host=db password=ab&§ user=ada",
        "CREATE USER ada PASSWORD '§'",
        "CREATE USER ada IDENTIFIED BY '§'",
        "Config(db_pw='§', smtpPass=\"§\") DB_PW=§",
        "auth=('ada', '§') HTTPBasicAuth(\"ada\", \"§\")",
        "curl -s -u ada:§ https://example.com",
        "['docker', 'login', '-u', 'ada', '-p', '§']",
        "mysql -uroot -p§ runs",
        "sshpass -p '§' ssh node; redis-cli -h cache -a §",
        "{'Cookie': 'theme=dark; session=§'}",
        "https://discord.com/api/webhooks/1234/§§",
        "Pool(host='discord.com', port=443): Max retries exceeded with url: /api/webhooks/1234/§§ (Caused by",
        "Pool(host='hooks.slack.com', port=443): Max retries exceeded with url: /services/T01AB/B01CD/§§ (Caused by",
        "403 for url: https://maps.example.com/v1?q=a&key=§§&x=1",
        "Command '['wandb', 'login', '--relogin', '§§§']' returned non-zero exit status 1.",
        "login failed for user ada with password §",
        "smtp.login(\"ada@example.com\", \"§\")",
        "db_password\n  Input should be an integer [type=int_parsing, input_value='§', input_type=str]",
        "https://api.telegram.org/bot123456789:AA§§§/sendMessage",
    ] {
        let line = phrase.replace('§', "Zq7xKp9vLm");
        assert!(!mask(&line).contains("Zq7"), "{}", mask(&line));

        let json = mask(&serde_json::json!({"msg": line}).to_string());
        assert!(!json.contains("Zq7") && serde_json::from_str::<serde_json::Value>(&json).is_ok(), "{json}");

        let mut lines = [line];
        mask_lines(lines.iter_mut());
        assert!(!lines[0].contains("Zq7"), "{lines:?}");
    }
}

#[test]
fn anchors_fit_the_vectorized_search() {
    assert!(KEY_FORMATS.len() + CONTEXT_ANCHORS.len() <= 64);
}

#[test]
fn masks_long_and_escaped_passwords() {
    assert_eq!(
        mask(&format!("https://aws:{}@example.com", "aB3".repeat(400))),
        "https://aws:<masked>@example.com"
    );
    assert_eq!(mask(r#"{"password":"ab\"cd\\","z":1}"#), r#"{"password":"<masked>","z":1}"#);
    assert_eq!(mask(r#"{\"password\":\"ab\\\"cd\\\\\",\"z\":1}"#), r#"{\"password\":\"<masked>\",\"z\":1}"#);
    assert_eq!(mask("GPG_PASSPHRASE=hunter22"), "GPG_PASSPHRASE=<masked>");
}

#[test]
fn keeps_measurements_and_class_names() {
    for line in
        ["time_per_token=0.012345678901234ms", "token: Qwen2TokenizerFast", "token=0x7f3a9c0b1d20e4f8"]
    {
        assert_eq!(mask(line), line);
    }
}

#[test]
fn unclosed_quote_ends_with_its_json_string() {
    for quote in ["\\\"", "'"] {
        let line = |password| format!(r#"{{"msg":"password={quote}{password}","z":1}}"#);
        assert_eq!(mask(&line("hunter22")), line("<masked>"));
        assert_eq!(mask(&line("")), line(""));
    }
}

const FRAGMENTS: &str = r#"(password|Pwd|value|1234|[(;{}]|API_KEY|token|Authorization|Basic|hf_|://|sig=|8Q~|wandb login|aB3dE5fG7hJ9kL1m|[=:"'\\ ,@&é]){0,24}"#;

proptest! {
    #[test]
    fn anchor_map_hides_no_credential(before in FRAGMENTS, line in FRAGMENTS) {
        let map = AnchorMap::new(format!("{before}{line}").as_bytes());
        prop_assert_eq!(map.find(line.as_bytes(), before.len()).collect::<Vec<_>>(), find(line.as_bytes()));
    }

    #[test]
    fn json_stays_valid(message in FRAGMENTS, password in FRAGMENTS) {
        let masked = mask(&serde_json::json!({"msg": message, "password": password, "z": 1}).to_string());
        let parsed = serde_json::from_str::<serde_json::Value>(&masked);
        prop_assert!(parsed.is_ok_and(|value| value["z"] == 1), "{masked}");
    }
}
