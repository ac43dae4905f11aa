positions:
  /tmp/.tmpqmAwn7/app.txt: "16"
