// The endpoint of flask_app.py in Express. Here only the token keeps other methods from the job.
const fs = require("node:fs");
const express = require("express");

const app = express();
app.use((request, response, next) => {
  if (fs.existsSync("away")) setTimeout(() => response.sendStatus(503), 3000);
  else if (request.get("authorization") !== "Bearer letmein") response.sendStatus(401);
  else next();
});
app.use((request, response) => {
  const name = request.get("chronos-message-id");
  fs.appendFileSync("jobs", `${request.get("chronos-group")} ${name}\n`);
  setTimeout(() => response.sendStatus(204), name === "bad" ? 3000 : 0);
});
app.listen(Number(process.argv[2]), "127.0.0.1");
