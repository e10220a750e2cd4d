//! The page's files, which are compiled into the binary as they are. There is no build step.

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The content type and the content of the file at a path below the console's address.
pub fn find(path: &str) -> Option<(&'static str, &'static str)> {
    Some(match path {
        "" => ("text/html; charset=utf-8", include_str!("assets/index.html")),
        "style.css" => ("text/css; charset=utf-8", include_str!("assets/style.css")),
        "icon.svg" => ("image/svg+xml", include_str!("assets/icon.svg")),
        "main.js" => (SCRIPT, include_str!("assets/main.js")),
        "backups.js" => (SCRIPT, include_str!("assets/backups.js")),
        "charts.js" => (SCRIPT, include_str!("assets/charts.js")),
        "dialog.js" => (SCRIPT, include_str!("assets/dialog.js")),
        "dom.js" => (SCRIPT, include_str!("assets/dom.js")),
        "feeds.js" => (SCRIPT, include_str!("assets/feeds.js")),
        "format.js" => (SCRIPT, include_str!("assets/format.js")),
        "forms.js" => (SCRIPT, include_str!("assets/forms.js")),
        "groups.js" => (SCRIPT, include_str!("assets/groups.js")),
        "health.js" => (SCRIPT, include_str!("assets/health.js")),
        "jobs.js" => (SCRIPT, include_str!("assets/jobs.js")),
        "lists.js" => (SCRIPT, include_str!("assets/lists.js")),
        "nodes.js" => (SCRIPT, include_str!("assets/nodes.js")),
        "route.js" => (SCRIPT, include_str!("assets/route.js")),
        "volumes.js" => (SCRIPT, include_str!("assets/volumes.js")),
        "widgets.js" => (SCRIPT, include_str!("assets/widgets.js")),
        _ => return None,
    })
}
